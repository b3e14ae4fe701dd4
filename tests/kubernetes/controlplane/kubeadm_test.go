package controlplane_test

import (
	"context"
	"flag"
	"fmt"
	"maps"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	corev1 "k8s.io/api/core/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/client-go/kubernetes"
	"k8s.io/client-go/tools/clientcmd"
	"sigs.k8s.io/yaml"

	"github.com/metaetcd/metaetcd/internal/configfile"
)

var etcdBinary = flag.String("etcd", "", "the etcd server")

// kubeadmSite is the three hosts of docs/kubeadm.md. Only the first has an API
// server.
type kubeadmSite struct {
	page      map[string]string
	hosts     []*host
	pods      map[string][]*runningPod // by the name of their manifest
	apiserver *runningPod
	client    kubernetes.Interface
}

func TestKubeadm(t *testing.T) {
	isolate(t, func(t *testing.T) {
		s := newKubeadmSite(t)
		step(t, "prepare the hosts", s.prepare)
		step(t, "init", s.initialize)
		saved := &corev1.ConfigMap{ObjectMeta: metav1.ObjectMeta{Name: "saved"}}
		saved, err := s.client.CoreV1().ConfigMaps(metav1.NamespaceDefault).Create(t.Context(), saved, metav1.CreateOptions{})
		require.NoError(t, err)

		initial := s.apiserver.container
		step(t, "an upgrade keeps the store and the probes", func(t *testing.T) {
			upgraded := s.upgrade(t, s.page["upgrade"]).Spec.Containers[0]
			require.Equal(t, initial.Command, upgraded.Command)
			live, ready := probes(t, stock.probes)
			require.Equal(t, live, upgraded.LivenessProbe.HTTPGet.Path)
			require.Equal(t, ready, upgraded.ReadinessProbe.HTTPGet.Path)
		})
		step(t, "an upgrade without patches keeps the store", func(t *testing.T) {
			require.Equal(t, initial.Command, s.upgrade(t, "kubeadm upgrade node").Spec.Containers[0].Command)
		})
		step(t, "an upgrade to the linked server, which needs no serve", func(t *testing.T) {
			pod := s.upgrade(t, strings.ReplaceAll(s.page["upgrade"], "/stock", "/linked"))
			s.apiserver.Kill()
			s.pods["metaetcd-serve"][0].Kill()
			s.apiserver = s.hosts[0].start(t, pod)
			s.apiserver.awaitProbes(t)
			got, err := s.client.CoreV1().ConfigMaps(saved.Namespace).Get(t.Context(), saved.Name, metav1.GetOptions{})
			require.NoError(t, err)
			require.Equal(t, saved.ResourceVersion, got.ResourceVersion)
		})
		step(t, "the probes pass without a host, and without a member", func(t *testing.T) {
			for _, pods := range s.pods {
				pods[2].Kill()
			}
			s.pods["metaetcd-birch"][1].Kill()
			s.pods["metaetcd-serve"][1].awaitProbes(t)
			s.apiserver.awaitProbes(t)
			eventually(t, "a write succeeds", func() error {
				next := &corev1.ConfigMap{ObjectMeta: metav1.ObjectMeta{GenerateName: "next-"}}
				_, err := s.client.CoreV1().ConfigMaps(saved.Namespace).Create(t.Context(), next, metav1.CreateOptions{})
				return err
			})
		})
	})
}

func newKubeadmSite(t *testing.T) *kubeadmSite {
	t.Helper()
	kubeadm, err := binaries.Stock("kubeadm")
	require.NoError(t, err)
	apiserver, err := binaries.Stock("kube-apiserver")
	require.NoError(t, err)
	images := map[string]string{
		"gcr.io/etcd-development/etcd":      *etcdBinary,
		"registry.k8s.io/kube-apiserver":    apiserver,
		"localhost/metaetcd":                binaries.Metaetcd,
		"localhost/metaetcd-kube-apiserver": binaries.Linked,
	}
	return &kubeadmSite{page: blocks(t, "kubeadm.md"), hosts: newHosts(t, 3, images, kubeadm), pods: map[string][]*runningPod{}}
}

// prepare starts the meta cluster. The first host is its own load balancer.
func (s *kubeadmSite) prepare(t *testing.T) {
	elsewhere := t.TempDir()
	deploy, err := filepath.Abs(filepath.Join(top, "deploy"))
	require.NoError(t, err)
	require.NoError(t, os.Symlink(deploy, filepath.Join(elsewhere, "deploy")))
	execute(t, "bash", "-ec", `cd "$0"; `+s.page["certificates"], elsewhere)
	for _, h := range s.hosts {
		for _, folder := range []string{"metaetcd", "user", h.address} {
			require.NoError(t, os.CopyFS(h.path("/etc/metaetcd/pki/"+folder), os.DirFS(filepath.Join(elsewhere, "pki", folder))))
		}
		h.run(t, fmt.Sprintf("ENDPOINT=%s:6443 ADDRESS=%s\n%s\n%s", s.hosts[0].address, h.address, s.page["configure"], s.page["serve"]))
		manifests, err := os.ReadDir(h.path("/etc/kubernetes/manifests"))
		require.NoError(t, err)
		for _, file := range manifests {
			name := strings.TrimSuffix(file.Name(), ".yaml")
			s.pods[name] = append(s.pods[name], h.start(t, h.manifest(t, name)))
		}
	}
	require.Len(t, s.pods, 5)
	for _, pods := range s.pods {
		for _, pod := range pods {
			pod.awaitProbes(t)
		}
	}
}

// initialize runs the phases of `kubeadm init` that need no kubelet.
func (s *kubeadmSite) initialize(t *testing.T) {
	h := s.hosts[0]
	config := regexp.MustCompile(`--config=\S+`).FindString(s.page["init"])
	// The checks of the machine fail here, and become warnings.
	checks := h.run(t, "kubeadm init phase preflight --dry-run --ignore-preflight-errors=all -v=1 "+config)
	require.Contains(t, checks, "validating the external etcd version")
	require.NotContains(t, checks, "WARNING ExternalEtcd")
	h.run(t, "kubeadm init phase certs all "+config+"; kubeadm init phase kubeconfig all "+config)
	h.run(t, s.page["manifest"])
	pod := h.manifest(t, "kube-apiserver")
	s.apiserver = h.start(t, pod)
	s.apiserver.awaitProbes(t)
	h.run(t, s.page["upload"])

	admin, err := clientcmd.BuildConfigFromFlags("", h.path("/etc/kubernetes/super-admin.conf"))
	require.NoError(t, err)
	s.client, err = kubernetes.NewForConfig(admin)
	require.NoError(t, err)
	require.NoError(t, s.register(t.Context(), h, pod))
	h.run(t, "kubeadm init phase upload-config kubelet "+config)
}

// register does what the kubelet would: it creates the node and the mirror of a
// static pod. An upgrade reads both.
func (s *kubeadmSite) register(ctx context.Context, h *host, pod *corev1.Pod) error {
	node := &corev1.Node{ObjectMeta: metav1.ObjectMeta{
		Name:        h.name,
		Labels:      map[string]string{corev1.LabelHostname: h.name},
		Annotations: map[string]string{"kubeadm.alpha.kubernetes.io/cri-socket": "unix:///run/none.sock"},
	}}
	if _, err := s.client.CoreV1().Nodes().Create(ctx, node, metav1.CreateOptions{}); err != nil {
		return err
	}
	mirror := pod.DeepCopy()
	mirror.Name, mirror.Spec.NodeName = pod.Name+"-"+h.name, h.name
	mirror.Annotations[corev1.MirrorPodAnnotationKey] = "hash"
	_, err := s.client.CoreV1().Pods(pod.Namespace).Create(ctx, mirror, metav1.CreateOptions{})
	return err
}

// dryRunManifest matches the API server's manifest in the output of a dry run.
var dryRunManifest = regexp.MustCompile(`(?m)^\[dryrun\] Would write file "\S+/kube-apiserver.yaml" with content:\n((?:[^\[].*\n)+)`)

// upgrade returns the API server's manifest that a command would write. A real
// run would wait for the kubelet.
func (s *kubeadmSite) upgrade(t *testing.T, command string) *corev1.Pod {
	t.Helper()
	out := s.hosts[0].run(t, strings.Replace(command, " node", " node phase control-plane --dry-run", 1))
	match := dryRunManifest.FindStringSubmatch(out)
	require.NotNil(t, match, out)
	return parsePod(t, []byte(strings.ReplaceAll(match[1], "\t", "")))
}

// configure runs deploy/kubeadm/configure.sh with a stand-in for kubeadm.
func configure(t *testing.T, args ...string) (string, error) {
	t.Helper()
	const script = `kubeadm() { echo v1.34.0; }; . "$0"`
	argv := append([]string{"-c", script, filepath.Join(top, "deploy", "kubeadm", "configure.sh")}, args...)
	out, err := exec.CommandContext(t.Context(), "sh", argv...).CombinedOutput()
	return string(out), err
}

// This test needs no binaries, so CI notices when the files fall out of step
// with each other, with the page, or with those for other control planes.
func TestKubeadmFiles(t *testing.T) {
	tested := []string{"certificates", "configure", "serve", "init", "manifest", "upload", "upgrade"}
	require.ElementsMatch(t, tested, slices.Collect(maps.Keys(blocks(t, "kubeadm.md"))))

	dir := t.TempDir()
	const hosts = "192.0.2.1,192.0.2.2,192.0.2.3"
	out, err := configure(t, dir, "k8s.example.com:6443", hosts, "192.0.2.2")
	require.NoError(t, err, out)
	read := func(path ...string) []byte {
		text, err := os.ReadFile(filepath.Join(path...))
		require.NoError(t, err)
		require.NotRegexp(t, `@[A-Z0-9]+@`, string(text))
		return text
	}
	file, err := configfile.Read(filepath.Join(dir, "metaetcd.yaml"))
	require.NoError(t, err)
	recommended, err := configfile.Read(filepath.Join(top, "deploy", "kubernetes", "3-members.yaml"))
	require.NoError(t, err)
	got, err := file.Config()
	require.NoError(t, err)
	want, err := recommended.Config()
	require.NoError(t, err)
	require.Equal(t, want.Placement, got.Placement)
	for _, m := range append(file.Members, configfile.Member{Name: "coordinator", Cluster: file.Coordinator}) {
		pod := parsePod(t, read(dir, "manifests", "metaetcd-"+m.Name+".yaml"))
		require.Contains(t, pod.Spec.Containers[0].Command, "--listen-client-urls="+m.Endpoints[1])
	}
	parsePod(t, read(dir, "manifests", "metaetcd-serve.yaml"))
	require.Contains(t, string(read(dir, "kubeadm.yaml")), "kubernetesVersion: v1.34.0\n")

	var patch corev1.Pod
	require.NoError(t, yaml.UnmarshalStrict(read(dir, "linked", "kube-apiserver.yaml"), &patch))
	_, version, _ := strings.Cut(patch.Spec.Containers[0].Image, ":")
	require.Contains(t, string(read(top, "cmd", "kube-apiserver", "go.mod")), "k8s.io/kubernetes "+version+"\n")

	edited := filepath.Join(dir, "kubeadm.yaml")
	require.NoError(t, os.WriteFile(edited, []byte("mine"), 0o600))
	out, err = configure(t, dir, "k8s.example.com", hosts, "192.0.2.2")
	require.NoError(t, err, out)
	require.Equal(t, "mine", string(read(edited)))
}

func TestKubeadmRejectsBadInput(t *testing.T) {
	for want, args := range map[string][]string{
		"usage: ":              {"lb"},
		"HOST or HOST:PORT":    {"https://lb", "192.0.2.1,192.0.2.2,192.0.2.3", "192.0.2.1"},
		"not an IPv4 address":  {"lb", "a,b,c", "a"},
		"three different":      {"lb", "192.0.2.1,192.0.2.2,192.0.2.1", "192.0.2.1"},
		"not one of the three": {"lb", "192.0.2.1,192.0.2.2,192.0.2.3", ""},
	} {
		dir := filepath.Join(t.TempDir(), "metaetcd")
		out, err := configure(t, append([]string{dir}, args...)...)
		require.Error(t, err, want)
		require.Contains(t, out, want)
		require.NoDirExists(t, dir)
	}
}
