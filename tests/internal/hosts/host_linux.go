package hosts

import (
	"bytes"
	"context"
	_ "embed"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

const (
	// powerTimeout is how long a boot or a shutdown may take on a loaded machine.
	powerTimeout = 3 * time.Minute
	pollInterval = 100 * time.Millisecond

	powerOffSignal = syscall.Signal(38) // SIGRTMIN+4
)

//go:embed boot.sh
var bootScript string

// confined runs a program without the test's environment, and without the capabilities
// for those parts of the kernel that have no namespace.
var confined = []string{
	"/usr/bin/setpriv", "--bounding-set", "-sys_time,-sys_module,-sys_rawio,-syslog,-wake_alarm,-audit_control,-audit_read,-mac_admin",
	"/usr/bin/env", "-i", "container=other", "HOME=/root", "LANG=C.UTF-8", "PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin",
}

// enter is what nsenter needs between its target and a program.
var enter = slices.Concat(
	[]string{"--mount", "--uts", "--ipc", "--net", "--pid", "--cgroup"},
	confined,
	[]string{"sh", "-c", `cd; umask 027; exec "$@"`, "sh"},
)

// inCgroup returns the words that run a program in a cgroup.
func inCgroup(dir string) []string {
	return []string{"sh", "-ec", `echo 0 >"$0/cgroup.procs"; exec "$@"`, dir}
}

// Host is a Debian machine. Root can reach the other hosts with ssh.
type Host struct {
	// Name is also that of its port on the bridge "switch".
	Name string
	IP   string

	t           *testing.T
	dir, cgroup string
	sessions    string // the cgroup of the commands that the test runs on it
	tree        Tree
	mac         string
	mounts      [][]string // the arguments of mount for each directory of the machine

	systemd *os.Process   // nil while the host is off
	ended   chan struct{} // closed when systemd has exited
}

// NewHost returns a host that is off, with the next address.
func (l *Lab) NewHost(name string, tree Tree) *Host {
	l.t.Helper()
	l.hosts++
	h := &Host{
		Name: name, IP: fmt.Sprint(Subnet, ".", l.hosts), mac: fmt.Sprintf("02:00:00:00:01:%02x", l.hosts),
		t: l.t, dir: filepath.Join(l.dir, "hosts", name), cgroup: filepath.Join(l.cgroup, name), tree: tree,
		sessions: filepath.Join(l.cgroup, name+".sessions"),
	}
	script(l.t, `echo "$1 $2" >>/etc/hosts; mkdir "$3"`, h.IP, name, h.sessions)
	h.createRoot()
	h.Mount(l.Share, "/share")
	l.t.Cleanup(h.Cut)
	return h
}

// createRoot mounts the overlay. That skips fsync, because no Cut loses the page cache.
func (h *Host) createRoot() {
	script(h.t, `mkdir -p "$1"; cd "$1"; mkdir upper work root
		mount -t overlay -o "lowerdir=$2,upperdir=$1/upper,workdir=$1/work,volatile" overlay root
		echo "$3" >root/etc/hostname
		tr -d - </proc/sys/kernel/random/uuid >root/etc/machine-id`, h.dir, h.tree.Dir(h.t), h.Name)
}

// Path returns where the test finds a file of the host, even while that is off. It does
// not lead into what the host itself has mounted, such as /run and /tmp.
func (h *Host) Path(path string) string { return filepath.Join(h.dir, "root", path) }

// Mount shows a directory of the machine to the host, from its next boot on.
func (h *Host) Mount(dir, path string) { h.addMount("bind", dir, path) }

// MountReadOnly is Mount for a directory that the host must not change.
func (h *Host) MountReadOnly(dir, path string) { h.addMount("bind,ro", dir, path) }

func (h *Host) addMount(options, dir, path string) {
	args := []string{"-o", options + ",X-mount.mkdir", dir, h.Path(path)}
	script(h.t, `mount "$@"`, args...)
	h.mounts = append(h.mounts, args)
}

// IsOn reports whether the host has booted, and was neither cut nor shut down since.
func (h *Host) IsOn() bool { return h.systemd != nil }

// Boot starts the host, and waits until each enabled unit has started or failed.
func (h *Host) Boot() {
	h.t.Helper()
	require.False(h.t, h.IsOn(), "%s is on already", h.Name)
	script(h.t, `mkdir "$4"; ip netns add $1
		ip link add name $1 master switch up type veth peer name eth0 address $3 netns $1
		nsenter --net=/run/netns/$1 sh -ec "ip link set lo up; ip address add $2/24 dev eth0; ip link set eth0 up"`,
		h.Name, h.IP, h.mac, h.cgroup)

	argv := slices.Concat(
		inCgroup(h.cgroup),
		[]string{"nsenter", "--net=/run/netns/" + h.Name, "unshare", "--mount", "--uts", "--ipc", "--cgroup"},
		[]string{"bash", "-c", bootScript, "boot.sh", h.Path("/")},
		confined,
		[]string{"/usr/lib/systemd/systemd"},
	)
	cmd := exec.Command(argv[0], argv[1:]...)
	cmd.SysProcAttr = &syscall.SysProcAttr{Cloneflags: syscall.CLONE_NEWPID, Setsid: true}
	var console bytes.Buffer
	cmd.Stdout = &console
	cmd.Stderr = &console
	require.NoError(h.t, cmd.Start())
	h.systemd = cmd.Process
	h.ended = make(chan struct{})
	go func() {
		_ = cmd.Wait()
		close(h.ended)
	}()

	for timeout := time.After(powerTimeout); !h.hasBooted(); {
		select {
		case <-h.ended:
			h.t.Fatalf("%s has not booted: %s\n%s", h.Name, cmd.ProcessState, &console)
		case <-timeout:
			h.t.Fatalf("%s is still booting after %s", h.Name, powerTimeout)
		case <-time.After(pollInterval):
		}
	}
}

func (h *Host) hasBooted() bool {
	// Until systemd runs, a command might still get the machine's own root directory.
	if name, _ := os.ReadFile(fmt.Sprintf("/proc/%d/comm", h.systemd.Pid)); string(name) != "systemd\n" {
		return false
	}
	state, _ := h.Try("timeout 10 systemctl is-system-running --wait")
	return state == "running\n" || state == "degraded\n"
}

// Cut switches the power off, if it is on. Peers get no further packet, and what the
// host has in a tmpfs is lost. Unlike in a real power failure, unsynced writes survive.
func (h *Host) Cut() {
	h.t.Helper()
	if !h.IsOn() {
		return
	}
	script(h.t, `ip link delete dev $1; ip netns delete $1; echo 1 >"$2/cgroup.kill"`, h.Name, h.cgroup)
	h.endSessions()
	<-h.ended
	h.systemd = nil
	script(h.t, `find "$1" -depth -type d -delete`, h.cgroup)
}

// endSessions kills the test's commands. A shutdown sends them SIGSTOP, upon which their
// nsenter stops too, and never reaps them. The host could not end then.
func (h *Host) endSessions() { script(h.t, `echo 1 >"$1/cgroup.kill"`, h.sessions) }

// Shutdown lets systemd stop all units, and waits until the host is off.
func (h *Host) Shutdown() {
	h.t.Helper()
	h.endSessions()
	require.NoError(h.t, h.systemd.Signal(powerOffSignal))
	select {
	case <-h.ended:
	case <-time.After(powerTimeout):
		h.t.Fatalf("%s does not shut down", h.Name)
	}
	h.Cut()
}

// Replace cuts the host, and leaves a new one, which is off, with its name and address.
func (h *Host) Replace() {
	h.t.Helper()
	h.Cut()
	script(h.t, `umount --lazy "$1/root"; rmdir "$1/root"; rm -r "$1"`, h.dir)
	h.createRoot()
	for _, args := range h.mounts {
		script(h.t, `mount "$@"`, args...)
	}
}

// Prefix returns the words that run a program on the host, until that is off. The
// program runs as root, in /root, with the umask 027 of a hardened system.
func (h *Host) Prefix() []string {
	h.t.Helper()
	require.True(h.t, h.IsOn(), "%s is off", h.Name)
	return slices.Concat(inCgroup(h.sessions), []string{"nsenter", "--target", fmt.Sprint(h.systemd.Pid)}, enter)
}

// LoginScript returns a script that gives a person outside the lab a shell on the host.
// Its arguments are those of bash.
func (h *Host) LoginScript() string {
	return fmt.Sprintf(`#!/bin/sh
read -r pid 2>/dev/null <'%s/init.scope/cgroup.procs' || { echo '%s is off' >&2; exit 1; }
exec nsenter --target "$pid" '%s' env TERM="$TERM" bash "$@"
`, h.cgroup, h.Name, strings.Join(enter, "' '"))
}

// Command returns a command that runs a bash script on the host, as Prefix says. The
// script ends at its first failure.
func (h *Host) Command(ctx context.Context, text string) *exec.Cmd {
	h.t.Helper()
	argv := append(h.Prefix(), "bash", "-e", "-o", "pipefail", "-c", text)
	cmd := exec.CommandContext(ctx, argv[0], argv[1:]...)
	cmd.WaitDelay = 10 * time.Second // a process that it has left may keep the output open
	return cmd
}

// Try runs a script on the host, and returns all its output. It also works in a cleanup.
func (h *Host) Try(text string) (string, error) {
	h.t.Helper()
	output, err := h.Command(context.Background(), text).CombinedOutput()
	return string(output), err
}

// Run is Try for a script that must succeed.
func (h *Host) Run(text string) string {
	h.t.Helper()
	output, err := h.Try(text)
	require.NoError(h.t, err, "%s$ %s\n%s", h.Name, text, output)
	return output
}

// Processes returns the IDs, as the test sees them, of a service's processes.
func (h *Host) Processes(service string) (pids []int) {
	list, _ := os.ReadFile(filepath.Join(h.cgroup, "system.slice", service+".service", "cgroup.procs"))
	for line := range bytes.Lines(list) {
		var pid int
		_, err := fmt.Sscan(string(line), &pid)
		require.NoError(h.t, err)
		pids = append(pids, pid)
	}
	return pids
}
