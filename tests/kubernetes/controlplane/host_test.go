package controlplane_test

import (
	"context"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	corev1 "k8s.io/api/core/v1"
	"k8s.io/apimachinery/pkg/util/intstr"
	"sigs.k8s.io/yaml"

	"github.com/metaetcd/metaetcd/tests/kubernetes/controlplane"
)

// gateway is the test's own address on the hosts' network.
const gateway = "192.0.2.254"

// host stands in for a machine with a kubelet. It has a network namespace and a
// root directory. Use it only under isolate.
type host struct {
	name, address, root string
	logs                string
	images              map[string]string // the program of each image, by name without a tag
}

// newHosts returns hosts at 192.0.2.1 and up, which reach only each other and
// the test. Each has the given programs, and the repository's deploy directory.
func newHosts(t *testing.T, n int, images map[string]string, programs ...string) (hosts []*host) {
	t.Helper()
	execute(t, "ip", "link", "add", "name", "lan", "up", "type", "bridge")
	execute(t, "ip", "address", "add", gateway+"/24", "dev", "lan")
	logs := t.ArtifactDir()
	for i := 1; i <= n; i++ {
		h := &host{name: fmt.Sprint("host-", i), address: fmt.Sprint("192.0.2.", i), logs: logs, images: images}
		h.root = newRoot(t, programs...)
		bind(t, filepath.Join(top, "deploy"), h.path("/deploy"), true)
		execute(t, "ip", "netns", "add", h.name)
		execute(t, "ip", "link", "add", "name", h.name, "up", "master", "lan", "type", "veth", "peer", "name", "eth0", "netns", h.name)
		for _, command := range []string{
			"link set lo up", "link set eth0 up", "address add " + h.address + "/24 dev eth0", "route add default via " + gateway,
		} {
			execute(t, append([]string{"ip", "-netns", h.name}, strings.Fields(command)...)...)
		}
		hosts = append(hosts, h)
	}
	return hosts
}

// newRoot returns a root directory with the programs in /programs, and with the
// system's tools and libraries. It is on isolate's /run and is never removed,
// because that would reach into its mounts.
func newRoot(t *testing.T, programs ...string) string {
	t.Helper()
	root, err := os.MkdirTemp("/run", "root")
	require.NoError(t, err)
	for _, dir := range []string{"/usr", "/bin", "/sbin", "/lib", "/lib64"} {
		if _, err := os.Stat(dir); err == nil {
			bind(t, dir, filepath.Join(root, dir), true)
		}
	}
	bind(t, "/dev/null", filepath.Join(root, "dev", "null"), false)
	bind(t, "/proc", filepath.Join(root, "proc"), false)
	require.NoError(t, os.Mkdir(filepath.Join(root, "tmp"), 0o700))
	for _, program := range programs {
		bind(t, program, filepath.Join(root, "programs", filepath.Base(program)), true)
	}
	return root
}

// bind mounts a file or a directory at a second path.
func bind(t *testing.T, from, to string, readOnly bool) {
	t.Helper()
	info, err := os.Stat(from)
	require.NoError(t, err)
	if info.IsDir() {
		require.NoError(t, os.MkdirAll(to, 0o700))
	} else {
		require.NoError(t, os.MkdirAll(filepath.Dir(to), 0o700))
		require.NoError(t, os.WriteFile(to, nil, 0o600))
	}
	execute(t, "mount", "--rbind", from, to)
	if readOnly {
		execute(t, "mount", "-o", "remount,bind,ro", to)
	}
}

func (h *host) path(absolute string) string { return filepath.Join(h.root, absolute) }

// within returns the arguments that run a program on the host's network, with a
// root directory and an empty environment.
func (h *host) within(root string, argv ...string) []string {
	return append([]string{
		"nsenter", "--net=/run/netns/" + h.name, "unshare", "--uts", "sh", "-c", `hostname "$0" && exec "$@"`, h.name,
		"chroot", root, "env", "-i", "PATH=/programs:/usr/bin:/bin",
	}, argv...)
}

// run runs a script on the host, and returns its output.
func (h *host) run(t *testing.T, script string) string {
	t.Helper()
	return execute(t, h.within(h.root, "bash", "-ec", script)...)
}

// manifest reads a static pod of the host.
func (h *host) manifest(t *testing.T, name string) *corev1.Pod {
	t.Helper()
	text, err := os.ReadFile(h.path("/etc/kubernetes/manifests/" + name + ".yaml"))
	require.NoError(t, err)
	return parsePod(t, text)
}

func parsePod(t *testing.T, text []byte) *corev1.Pod {
	t.Helper()
	var pod corev1.Pod
	require.NoError(t, yaml.UnmarshalStrict(text, &pod))
	require.Len(t, pod.Spec.Containers, 1)
	require.True(t, pod.Spec.HostNetwork)
	return &pod
}

// runningPod is the process of a static pod.
type runningPod struct {
	*controlplane.Process
	host      *host
	container corev1.Container
}

// start runs a pod's command. It sees no files of the host but its volumes.
func (h *host) start(t *testing.T, pod *corev1.Pod) *runningPod {
	t.Helper()
	c := pod.Spec.Containers[0]
	image, _, _ := strings.Cut(c.Image, ":")
	require.Contains(t, h.images, image)
	root := newRoot(t)
	bind(t, h.images[image], filepath.Join(root, "programs", c.Command[0]), true)
	for _, mount := range c.VolumeMounts {
		i := slices.IndexFunc(pod.Spec.Volumes, func(v corev1.Volume) bool { return v.Name == mount.Name })
		require.NotEqual(t, -1, i, "no volume %s", mount.Name)
		volume := pod.Spec.Volumes[i].HostPath
		switch from := h.path(volume.Path); *volume.Type { //nolint:exhaustive // the others are directories
		case corev1.HostPathDirectoryOrCreate:
			require.NoError(t, os.MkdirAll(from, 0o700))
		case corev1.HostPathFile:
			require.FileExists(t, from)
		default:
			require.DirExists(t, from)
		}
		bind(t, h.path(volume.Path), filepath.Join(root, mount.MountPath), mount.ReadOnly)
	}
	log := filepath.Join(h.logs, pod.Name+"-"+h.name+".log")
	p, err := controlplane.StartProcess(log, h.within(root, slices.Concat(c.Command, c.Args)...))
	require.NoError(t, err)
	t.Cleanup(p.Kill)
	return &runningPod{p, h, c}
}

// awaitProbes waits until each of the pod's probes has passed.
func (p *runningPod) awaitProbes(t *testing.T) {
	t.Helper()
	for _, probe := range []*corev1.Probe{p.container.StartupProbe, p.container.LivenessProbe, p.container.ReadinessProbe} {
		if probe == nil {
			continue
		}
		get := probe.HTTPGet
		if i := slices.IndexFunc(p.container.Ports, func(p corev1.ContainerPort) bool { return p.Name == get.Port.StrVal }); i >= 0 {
			get.Port = intstr.FromInt32(p.container.Ports[i].ContainerPort)
		}
		scheme := "http"
		if get.Scheme == corev1.URISchemeHTTPS {
			scheme = "https"
		}
		url := fmt.Sprintf("%s://%s:%d%s", scheme, get.Host, get.Port.IntVal, get.Path)
		argv := p.host.within(p.host.root, "curl", "--silent", "--show-error", "--fail-with-body", "--insecure", url)
		require.NoError(t, p.Await(t.Context(), func(ctx context.Context) error {
			if out, err := exec.CommandContext(ctx, argv[0], argv[1:]...).CombinedOutput(); err != nil {
				return fmt.Errorf("GET %s: %w: %s", url, err, out)
			}
			return nil
		}))
	}
}
