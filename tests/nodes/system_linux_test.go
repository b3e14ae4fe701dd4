package nodes

import (
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/stretchr/testify/require"
)

// This file gives hosts the system that the manual assumes: their names, the paths of
// the package, and stand-ins for systemd, apt and ssh, which are in testdata/bin.

const (
	nodeUnit, backupUnit = "metaetcd-node", "metaetcd-backup"

	machinesDir = "/run/machines" // has a directory for each host that has booted
	standInDir  = "/run/bin"
)

// hostPath returns the PATH of a shell on a host.
func hostPath() string { return standInDir + ":" + programDir + ":" + os.Getenv("PATH") }

// useNames makes the file call the hosts as the manual does, now and when they are made.
func (w *world) useNames() {
	w.named = true
	each(w.hosts, (*host).register)
	w.configure("")
	script(w.T, `mkdir "$1"; cp --recursive testdata/bin "$2"`, machinesDir, standInDir)
	require.NoError(w, os.Mkdir(w.path("root"), 0o700)) // root's home, on all hosts
	require.NoError(w, os.Symlink(w.authorities(), w.path("root", "authorities")))
	w.listenForRequests()
}

func (h *host) register() {
	h.name = h.id
	script(h.T, "echo $1 $2 >>/etc/hosts", h.ip, h.name)
}

// inside returns the words that run a program in the host's own system. The first call boots it.
func (h *host) inside() []string {
	own := filepath.Join(machinesDir, h.id)
	if h.system == nil {
		boot := []string{"unshare", "--mount", "--uts", "testdata/boot.sh", h.id, h.etc, h.dir, h.path("root")}
		h.system = h.spawn(h.id+"-boot", slices.Concat(h.prefix, boot)...)
		h.await(h.id+" to boot", func() bool {
			require.True(h, h.system.isAlive(), h.system.output())
			_, err := os.Stat(filepath.Join(own, "pid"))
			return err == nil
		})
		require.NoError(h, os.Symlink(filepath.Join(h.logs, h.id+".log"), filepath.Join(own, "log")))
	}
	return []string{"nsenter", "--target", fmt.Sprint(h.system.cmd.Process.Pid), "--net", "--mount", "--uts"}
}

// console returns root's terminal on the host.
func (h *host) console() *terminal {
	if h.terminal == nil {
		h.terminal = h.openTerminal("/root", h.inside()...)
	}
	return h.terminal
}

// shell runs a line on the host, which must succeed.
func (h *host) shell(line string) string {
	h.Helper()
	output, failed := h.console().enter(line)
	require.False(h, failed, "%s$ %s\n%s", h.id, line, output)
	return output
}

// startService runs the command of the host's shipped unit, with the unit's variables.
func (h *host) startService() {
	argv := append(h.inside(), "env", "PATH="+hostPath())
	for _, variable := range h.settings(h.service+".service", "Environment") {
		argv = append(argv, strings.ReplaceAll(variable, "%H", h.id))
	}
	h.process = h.spawn(h.id, append(argv, strings.Fields(h.setting(h.service+".service", "ExecStart"))...)...)
}

// request is a call of systemctl or apt on a host.
type request struct {
	host, line string
	done       chan error
}

// listenForRequests passes the requests of the stand-ins to whoever waits for a command.
// That is the test's own goroutine, so starting and stopping needs no locks.
func (w *world) listenForRequests() {
	w.requests = make(chan request)
	listener, err := net.Listen("unix", "/run/init.sock")
	require.NoError(w, err)
	server := &http.Server{ReadHeaderTimeout: time.Minute, Handler: http.HandlerFunc(func(out http.ResponseWriter, in *http.Request) {
		line, _ := io.ReadAll(in.Body)
		r := request{host: strings.TrimPrefix(in.URL.Path, "/"), line: string(line), done: make(chan error)}
		w.requests <- r
		if err := <-r.done; err != nil {
			http.Error(out, err.Error(), http.StatusBadRequest)
		}
	})}
	go func() { _ = server.Serve(listener) }()
	w.Cleanup(func() { _ = server.Close() })
}

func (w *world) serve(r request) { r.done <- w.machine(r.host).obey(r.line) }

func (h *host) obey(line string) error {
	unit := nodeUnit
	if h.service != "" {
		unit = h.service
	}
	switch line {
	case "systemctl start " + unit, "systemctl enable --now " + unit:
		if !h.isAlive() {
			h.start()
		}
	case "systemctl stop " + unit, "systemctl disable --now " + unit:
		h.stopIfAlive()
	case "systemctl restart " + unit:
		h.stopIfAlive()
		h.start()
	case "apt install ./metaetcd_*_linux_amd64.deb":
		h.release = ""
	default:
		return fmt.Errorf("this stand-in only starts, stops, restarts, enables and disables %s, and installs the package", unit)
	}
	return nil
}

func (h *host) stopIfAlive() {
	if h.isAlive() {
		h.stop()
	}
}

// machine returns the host with a name.
func (w *world) machine(id string) *host {
	i := slices.IndexFunc(w.machines, func(h *host) bool { return h.id == id })
	require.GreaterOrEqual(w, i, 0, "there is no host %s", id)
	return w.machines[i]
}
