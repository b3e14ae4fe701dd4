package controlplane_test

import (
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/metaetcd/metaetcd/tests/kubernetes/mockcri"
)

// gateway is the test's own address on the hosts' network.
const gateway = "192.0.2.254"

// host stands in for a machine. It has a network namespace, a root directory in
// memory, kubeadm, a kubelet and a container runtime. Use it only under isolate.
type host struct {
	name, address, root string
	runtime             *mockcri.Runtime

	lan     *lan
	logs    string
	install int // counts the times that it was set up
}

// lan is a network on which hosts and pods reach only each other and the test.
type lan struct {
	hosts  []*host
	images map[string]string
	pods   atomic.Int32
}

// newLAN starts three hosts, at 192.0.2.1 and up.
func newLAN(t *testing.T) *lan {
	t.Helper()
	execute(t, "ip", "link", "add", "name", "lan", "up", "type", "bridge")
	execute(t, "ip", "address", "add", gateway+"/24", "dev", "lan")
	l := &lan{images: map[string]string{
		"gcr.io/etcd-development/etcd":      etcdBinary,
		"registry.k8s.io/etcd":              etcdBinary,
		"registry.k8s.io/pause":             "/usr/bin/true", // for the Job by which `kubeadm upgrade apply` checks the cluster
		"localhost/metaetcd":                binaries.Metaetcd,
		"localhost/metaetcd-kube-apiserver": binaries.Linked,
	}}
	for _, name := range []string{"kube-apiserver", "kube-controller-manager", "kube-scheduler"} {
		l.images["registry.k8s.io/"+name] = stockBinary(t, name)
	}
	logs := t.ArtifactDir()
	for i := 1; i <= 3; i++ {
		h := &host{name: fmt.Sprint("host-", i), address: fmt.Sprint("192.0.2.", i), lan: l}
		h.logs = filepath.Join(logs, h.name)
		require.NoError(t, os.Mkdir(h.logs, 0o700))
		require.NoError(t, plugIn(h.name, h.address))
		h.setUp(t)
		l.hosts = append(l.hosts, h)
	}
	return l
}

func stockBinary(t *testing.T, name string) string {
	t.Helper()
	path, err := binaries.Stock(name)
	require.NoError(t, err)
	return path
}

// plugIn creates a network namespace with an address on the LAN.
func plugIn(name, address string) error {
	const script = `
ip netns add $0
ip link add name $0 up master lan type veth peer name eth0 netns $0
printf '%s\n' "link set lo up" "link set eth0 up" "address add $1/24 dev eth0" "route add default via $2" | ip -netns $0 -batch -`
	if out, err := exec.Command("sh", "-ec", script, name, address, gateway).CombinedOutput(); err != nil {
		return fmt.Errorf("%w: %s", err, out)
	}
	return nil
}

// attach gives a pod an address that no other has had.
func (l *lan) attach() (mockcri.Network, error) {
	n := 10 + l.pods.Add(1)
	if n >= 254 {
		return mockcri.Network{}, errors.New("no address is left")
	}
	name, address := fmt.Sprint("pod-", n), fmt.Sprint("192.0.2.", n)
	detach := func() { _ = exec.Command("ip", "netns", "delete", name).Run() }
	return mockcri.Network{Netns: "/run/netns/" + name, Address: address, Detach: detach}, plugIn(name, address)
}

// setUp gives the host a new root directory, with metaetcd installed as by its
// package. The directory is never removed: that would reach into its mounts.
// The machine's sysctls and cgroups are read-only there.
func (h *host) setUp(t *testing.T) {
	t.Helper()
	h.install++
	h.root = fmt.Sprintf("/run/%s.%d", h.name, h.install)
	require.NoError(t, os.Mkdir(h.root, 0o755))
	execute(t, "mount", "-t", "tmpfs", "-o", "mode=755", h.name, h.root)
	execute(t, "mount", "--make-shared", h.root)
	for _, dir := range []string{"/usr", "/bin", "/sbin", "/lib", "/lib64", "/sys", "/etc/alternatives"} {
		if _, err := os.Stat(dir); err == nil {
			bind(t, dir, h.path(dir), true)
		}
	}
	bind(t, "/dev/null", h.path("/dev/null"), false)
	bind(t, "/proc", h.path("/proc"), false)
	bind(t, "/proc/sys", h.path("/proc/sys"), true)
	bind(t, h.logs, h.path("/logs"), false)
	bind(t, "testdata/host", h.path("/programs"), true)
	bind(t, binaries.Metaetcd, h.path("/kubernetes/metaetcd"), true)
	for _, name := range []string{"kubeadm", "kubelet", "kubectl"} {
		bind(t, stockBinary(t, name), h.path("/kubernetes/"+name), true)
	}
	for _, dir := range []string{"/usr/share", "/usr/libexec"} {
		execute(t, "mount", "-t", "tmpfs", "-o", "mode=755", "tmpfs", h.path(dir))
	}
	bind(t, filepath.Join(top, "deploy"), h.path("/usr/share/metaetcd"), true)
	h.run(t, `mkdir -p /tmp /run /var/log /etc/metaetcd
		ln -s ../run /var/run
		cp /usr/share/metaetcd/systemd/metaetcd.yaml /etc/metaetcd
		echo 127.0.0.1 localhost `+h.name+` >/etc/hosts
		echo root:x:0:0::/root:/bin/sh >/etc/passwd
		echo nameserver `+gateway+` >/etc/resolv.conf
		echo `+h.name+` >/etc/machine-id`)

	var err error
	h.runtime, err = mockcri.Start(mockcri.Config{
		Name: h.name, Root: h.root, Netns: "/run/netns/" + h.name, Logs: h.logs, Images: h.lan.images, Attach: h.lan.attach,
	})
	require.NoError(t, err)
	t.Cleanup(h.powerOff)
}

func (h *host) powerOff() {
	argv := h.within("systemctl", "stop", "kubelet")
	_ = exec.Command(argv[0], argv[1:]...).Run()
	h.runtime.Close()
}

// bind mounts a file or a directory at a second path.
func bind(t *testing.T, from, to string, readOnly bool) {
	t.Helper()
	info, err := os.Stat(from)
	require.NoError(t, err)
	if info.IsDir() {
		require.NoError(t, os.MkdirAll(to, 0o755))
	} else {
		require.NoError(t, os.MkdirAll(filepath.Dir(to), 0o755))
		require.NoError(t, os.WriteFile(to, nil, 0o600))
	}
	require.NoError(t, unix.Mount(from, to, "", unix.MS_BIND|unix.MS_REC, ""))
	if readOnly {
		require.NoError(t, unix.MountSetattr(unix.AT_FDCWD, to, unix.AT_RECURSIVE, &unix.MountAttr{Attr_set: unix.MOUNT_ATTR_RDONLY}))
	}
}

func (h *host) path(absolute string) string { return filepath.Join(h.root, absolute) }

// within returns the arguments that run a program on the host, with an empty
// environment.
func (h *host) within(argv ...string) []string {
	return append([]string{
		"nsenter", "--net=/run/netns/" + h.name, "unshare", "--uts", "sh", "-c", `hostname "$0" && exec "$@"`, h.name,
		"chroot", h.root, "env", "-i", "PATH=/programs:/kubernetes:/usr/sbin:/usr/bin:/bin", "ADDRESS=" + h.address,
	}, argv...)
}

// run runs a script on the host, and returns its output.
func (h *host) run(t *testing.T, script string) string {
	t.Helper()
	return execute(t, h.within("bash", "-ec", script)...)
}

// kubectl runs as the cluster's administrator.
func (h *host) kubectl(t *testing.T, args string) string {
	t.Helper()
	return strings.TrimSpace(h.run(t, "kubectl --kubeconfig=/etc/kubernetes/admin.conf "+args))
}
