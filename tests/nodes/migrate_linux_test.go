package nodes

import (
	"context"
	"fmt"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"

	"github.com/metaetcd/metaetcd/internal/testutil/tier"
)

const migratePage = "operations/migrate.md"

// A plain etcd moves to deployed nodes and back, as the page says, while it is written to.
func TestMigrateFromEtcd(t *testing.T) {
	tier.Set(t, tier.Debian)
	etcd := "/programs/" + filepath.Base(etcdOf(t, "3.7"))
	onDebian(t, func(w *world) {
		w.clusters = append(w.clusters, "cedar")
		old := w.newDebianHost("old-etcd")
		w.deploy(func(file string) string { return file })
		plain := old.startPlainEtcd(etcd, "/var/lib/etcd")
		lease, err := plain.Grant(w.Context(), 3600)
		require.NoError(w, err)
		_, err = plain.Put(w.Context(), "/workers/1", "", clientv3.WithLease(lease.ID))
		require.NoError(w, err)
		stopWriting := w.writeJobs(plain)

		w.follow(migratePage, strings.Replace(sectionOf(w.T, migratePage, "Measure"), "5m", "1s", 1))
		w.emptyClusters()
		rehearse := w.procedure(migratePage, "Rehearse")
		rehearse.run(1)
		rehearse.runOnEachHost(2)
		w.awaitWhole()
		meta := w.dial(asUser, "https://"+w.hosts[2].name+":2379")
		_, err = meta.Put(w.Context(), "/trial", "")
		require.NoError(w, err)
		require.Contains(w, w.hosts[0].shellFails("metaetcd wipe --yes --config "+configFile), "is in use")

		w.emptyClusters()
		cut := w.procedure(migratePage, "Cut over")
		importing := cut.startFollowing(2)
		cut.runOnEachHost(3)
		stopWriting()
		cut.cutOver(4, importing)
		w.requireSameKeys(plain, meta)
		old.shell("systemctl stop etcd")

		stopWriting = w.writeJobs(meta)
		back := w.procedure(migratePage, "Go back")
		saving := back.startFollowing(1)
		stopWriting()
		back.cutOver(2, saving)
		back.run(3)
		plain = old.startPlainEtcd(etcd, "/var/lib/etcd-restored")
		w.requireSameKeys(meta, plain)
		_, err = plain.KeepAliveOnce(w.Context(), lease.ID)
		require.NoError(w, err)
	})
}

// startPlainEtcd runs an etcd as the unit `etcd`, and returns a client of it.
func (h *host) startPlainEtcd(program, dir string) *clientv3.Client {
	h.shell(fmt.Sprintf("systemd-run --quiet --collect --service-type notify --unit etcd %s --data-dir %s "+
		"--listen-client-urls http://0.0.0.0:2379 --advertise-client-urls http://%s:2379", program, dir, h.name))
	client, err := clientv3.New(clientv3.Config{Endpoints: []string{"http://" + h.ip + ":2379"}, Logger: zap.NewNop()})
	require.NoError(h, err)
	h.Cleanup(func() { _ = client.Close() })
	return client
}

// writeJobs keeps writing until stop is called.
func (w *world) writeJobs(client *clientv3.Client) (stop func()) {
	stopped, cancel := context.WithCancel(w.Context())
	var writer sync.WaitGroup
	writer.Go(func() {
		for i := 0; stopped.Err() == nil; i++ {
			ctx, cancel := context.WithTimeout(context.WithoutCancel(stopped), longWait)
			_, err := client.Put(ctx, fmt.Sprint("/jobs/", i%500), fmt.Sprint(i))
			cancel()
			assert.NoError(w, err)
			time.Sleep(20 * time.Millisecond)
		}
	})
	stop = func() {
		cancel()
		writer.Wait()
	}
	w.Cleanup(stop)
	return stop
}

func (w *world) emptyClusters() {
	empty := w.procedure(migratePage, "Empty the clusters")
	empty.runOnEachHost(1)
	empty.run(2)
}

// runOnEachHost runs a step that restarts a node on one host after another.
func (p *procedure) runOnEachHost(step int) {
	for _, h := range p.hosts {
		p.run(step, "host-1", h.id)
		p.awaitVoters()
	}
}

// startFollowing types the command of a step, and returns its terminal once the command
// has printed the step's last line. The host's next command gets another terminal.
func (p *procedure) startFollowing(step int) *terminal {
	e := exchangesIn(p.T, p.steps[step])[0]
	h := p.machine(e.host)
	h.shell(exportConfig)
	t := h.console()
	h.terminal = nil
	t.press(e.line + "\n")
	shown := strings.Split(strings.TrimSpace(e.shown), "\n")
	var output string
	for timeout := time.After(longWait); !strings.Contains(output, strings.TrimSpace(shown[len(shown)-1])); {
		select {
		case text := <-t.printed:
			output += text
			require.NotRegexp(p, shellPrompt, output, "the command has ended")
		case <-timeout:
			p.Fatalf("the command does not catch up:\n%s", output)
		}
	}
	p.Logf("%s$ %s\n%s", e.host, e.line, onScreen(output))
	assert.True(p, resembles(onScreen(output), e.shown+ellipsis), "the page shows:\n%s", e.shown)
	p.done[step] = true
	return t
}

// cutOver presses Enter, and compares the output with the text that a step shows.
func (p *procedure) cutOver(step int, following *terminal) {
	began := time.Now()
	output, failed := following.enter("")
	p.Logf("the cutover took %.1f s:\n%s", time.Since(began).Seconds(), output)
	require.False(p, failed)
	shown := blocksIn(p.steps[step], "text")[0]
	assert.True(p, resembles(output, ellipsis+"\n"+shown), "the page shows:\n%s", shown)
}

// requireSameKeys compares all keys with their revisions, versions and leases.
func (w *world) requireSameKeys(from, to *clientv3.Client) {
	ctx, cancel := context.WithTimeout(w.Context(), longWait)
	defer cancel()
	want, err := from.Get(ctx, "/", clientv3.WithPrefix())
	require.NoError(w, err)
	got, err := to.Get(ctx, "/", clientv3.WithPrefix())
	require.NoError(w, err)
	require.Greater(w, len(want.Kvs), 1)
	require.Equal(w, fmt.Sprint(want.Kvs), fmt.Sprint(got.Kvs))
	require.GreaterOrEqual(w, got.Header.Revision, want.Header.Revision)
}
