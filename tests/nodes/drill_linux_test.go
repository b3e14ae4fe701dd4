package nodes

import (
	"cmp"
	"context"
	"flag"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"time"

	"github.com/stretchr/testify/require"

	clientv3 "go.etcd.io/etcd/client/v3"
)

var hold = flag.String("hold", "", "`directory` through which a person follows a runbook, in the place of TestRunbooks")

const (
	jobs      = 3 // the keys /jobs/1 and so on, which the runbooks use as examples
	backupDir = "/var/lib/metaetcd-backup"
)

// drill is a meta cluster that is installed as docs/operations/deploy.md says, and a load
// on it. Each host has its own copy of the file and the certificates.
type drill struct {
	*load
	backup *host // nil unless the incident needs it
}

// shippedFile returns deploy/systemd/three-hosts.yaml.
func (w *world) shippedFile() string {
	text, err := os.ReadFile(filepath.Join(top, "deploy", "systemd", "three-hosts.yaml"))
	require.NoError(w, err)
	return string(text)
}

// newDrill installs the shipped file without its third member, which would only cost time.
// edit changes it further, and may be nil.
func (w *world) newDrill(edit func(file string) string) *drill {
	cedar := regexp.MustCompile(`  - name: cedar\n.*\n`)
	require.Regexp(w, cedar, w.shippedFile())
	file := cedar.ReplaceAllString(w.shippedFile(), "") + "\nplacement:\n  - {prefix: /jobs/, members: [birch]}\n"
	if edit != nil {
		file = edit(file)
	}
	return w.installFile(file)
}

// installFile starts the hosts on a file, and writes the jobs.
func (w *world) installFile(file string) *drill {
	w.write(w.config(), file)
	require.NoError(w, os.RemoveAll(w.path("pki")))
	w.issueCertificates()
	w.installed = true
	for _, h := range w.hosts {
		h.install(nodeUnit, w.dir)
	}
	d := &drill{load: w.running()}
	for i := 1; i <= jobs; i++ {
		d.put(fmt.Sprint("/jobs/", i), "queued")
	}
	return d
}

// install gives the host a unit, and a copy of the file and the certificates in a directory.
func (h *host) install(unit, from string) {
	h.service = unit
	h.etc = h.spareDir()
	script(h.T, `cp --recursive "$1/metaetcd.yaml" "$1/pki" "$2"`, from, h.etc)
	h.inside()
}

// startBackup runs the continuous backup on a fourth machine.
func (d *drill) startBackup() {
	d.backup = d.newHostNamed("backup")
	d.backup.install(backupUnit, d.dir)
	d.backup.start()
	d.awaitBackup()
}

// awaitBackup waits until the backup has all writes so far.
func (d *drill) awaitBackup() {
	var first int64
	d.await("the backup", func() bool {
		// A run that has just started may have the first mark in its snapshot, and not in its log.
		first = cmp.Or(first, d.put("/backup/mark", ""))
		output, _ := d.backup.console().enter("metaetcd backup log " + backupDir + " --exact /backup/mark 2>/dev/null | tail --lines 1")
		var last int64
		_, _ = fmt.Sscan(output, &last)
		return last >= first
	})
}

// request returns a client of the meta cluster, and a context for one request.
func (d *drill) request() (context.Context, *clientv3.Client) {
	ctx, cancel := context.WithTimeout(d.Context(), longWait)
	d.Cleanup(cancel)
	return ctx, d.clients[0]
}

func (d *drill) put(key, value string) (revision int64) {
	ctx, client := d.request()
	resp, err := client.Put(ctx, key, value)
	require.NoError(d, err)
	return resp.Header.Revision
}

// verify checks that the incident is over, and that it has cost only what it must.
func (d *drill) verify(losesWrites bool) {
	d.awaitWhole()
	d.restart() // the hosts may have changed
	if lost := d.lost(); losesWrites {
		require.NotEmpty(d, lost, "the incident was too mild")
	} else {
		require.Empty(d, lost, "acknowledged writes are lost")
	}
	ctx, client := d.request()
	resp, err := client.Get(ctx, "/jobs/0", clientv3.WithRange("/jobs/9"))
	require.NoError(d, err)
	require.Len(d, resp.Kvs, jobs)
	for _, kv := range resp.Kvs {
		require.Equal(d, "queued", string(kv.Value), "%s", kv.Key)
	}
}

// writeWayIn creates the program ssh in the directory of -hold. pid is that of the process
// which has made the namespaces.
func writeWayIn(pid int) error {
	if err := os.MkdirAll(*hold, 0o700); err != nil {
		return err
	}
	// The tables are those of a terminal even in a pipe, so that they look like the pages'.
	text := fmt.Sprintf(`#!/bin/sh
exec nsenter --target %d --user --preserve-credentials --mount --net --pid=/proc/%[1]d/ns/pid_for_children \
	env -i PATH='%s' TERM="$TERM" METAETCD_WRITE_OUT=table ssh "$@"
`, pid, hostPath())
	return os.WriteFile(filepath.Join(*hold, "ssh"), []byte(text), 0o700)
}

// waitForReader leaves the hosts to a person, until that creates the file "end".
func (d *drill) waitForReader(page string) {
	ready, end := filepath.Join(*hold, "ready"), filepath.Join(*hold, "end")
	var names []string
	for _, h := range d.machines {
		if h.system != nil {
			names = append(names, h.id)
		}
	}
	instructions := fmt.Sprintf(`The incident has begun.
Its page is docs/%s.
For a shell, or for one command: %s/ssh HOST [COMMAND]
The hosts are: %s
To have the result checked, and to end: touch %s
`, page, *hold, strings.Join(names, " "), end)
	require.NoError(d, os.RemoveAll(end))
	d.write(ready, instructions)
	defer func() { require.NoError(d, os.Remove(ready)) }()
	d.Log("\n" + instructions)
	for {
		select {
		case r := <-d.requests:
			d.serve(r)
		case <-time.After(pollInterval):
		}
		if os.Remove(end) == nil {
			return
		}
	}
}
