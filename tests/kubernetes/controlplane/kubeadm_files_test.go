package controlplane_test

import (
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
	"sigs.k8s.io/yaml"

	"github.com/metaetcd/metaetcd/internal/cluster/configfile"
	"github.com/metaetcd/metaetcd/internal/testutil/tier"
)

const threeHosts = "192.0.2.1,192.0.2.2,192.0.2.3"

// configure runs deploy/kubeadm/configure.sh with a stand-in for kubeadm.
func configure(t *testing.T, args ...string) (string, error) {
	t.Helper()
	return configureVersion(t, "v1.34.0", args...)
}

func configureVersion(t *testing.T, version string, args ...string) (string, error) {
	t.Helper()
	script := `kubeadm() { echo ` + version + `; }; . "$0"`
	argv := append([]string{"-c", script, filepath.Join(top, "deploy", "kubeadm", "configure.sh")}, args...)
	out, err := exec.CommandContext(t.Context(), "sh", argv...).CombinedOutput()
	return string(out), err
}

func readFile(t *testing.T, path ...string) string {
	t.Helper()
	text, err := os.ReadFile(filepath.Join(path...))
	require.NoError(t, err)
	return string(text)
}

// This test needs no binaries, so CI notices when the files fall out of step
// with each other, with the page, or with those for other control planes.
func TestKubeadmFiles(t *testing.T) {
	tier.Set(t, tier.CI)
	tested := []string{"configure", "start", "init", "balancer", "manifest", "upload", "apply", "upgrade"}
	require.ElementsMatch(t, tested, slices.Collect(maps.Keys(blocks(t, "kubernetes/kubeadm.md"))))

	dir := t.TempDir()
	out, err := configure(t, "--linked", dir, "k8s.example.com:6443", threeHosts, "192.0.2.2")
	require.NoError(t, err, out)
	placeholder := regexp.MustCompile(`@[A-Z0-9]+@`)
	require.NotRegexp(t, placeholder, readFile(t, dir, "metaetcd.yaml")+readFile(t, dir, "kubeadm.yaml"))
	file, err := configfile.Read(filepath.Join(dir, "metaetcd.yaml"))
	require.NoError(t, err)
	recommended, err := configfile.Read(filepath.Join(top, "deploy", "kubernetes", "3-members.yaml"))
	require.NoError(t, err)
	got, err := file.Settings()
	require.NoError(t, err)
	want, err := recommended.Settings()
	require.NoError(t, err)
	require.Equal(t, want.Placement, got.Placement)
	require.Contains(t, readFile(t, dir, "kubeadm.yaml"), "kubernetesVersion: v1.34.0\n")

	for _, name := range []string{"node.yaml", "backup.yaml"} {
		template := readFile(t, top, "deploy", "kubeadm", name)
		for _, value := range placeholder.FindAllString(template, -1) {
			require.Contains(t, readFile(t, top, "deploy", "kubeadm", "start.sh"), "s|"+value+"|")
		}
		require.NoError(t, yaml.UnmarshalStrict([]byte(placeholder.ReplaceAllString(template, "value")), &corev1.Pod{}))
	}

	var patch corev1.Pod
	require.NoError(t, yaml.UnmarshalStrict([]byte(readFile(t, dir, "linked", "kube-apiserver.yaml")), &patch))
	_, version, _ := strings.Cut(patch.Spec.Containers[0].Image, ":")
	require.Contains(t, readFile(t, top, "cmd", "kube-apiserver", "go.mod"), "k8s.io/kubernetes "+version+"\n")
}

func TestKubeadmSetsOnlyKnownFeatureGates(t *testing.T) {
	tier.Set(t, tier.CI)
	off := []string{"--feature-gates=ConsistentGetFromCache=false"}
	for version, want := range map[string][]string{"v1.34.0": nil, "v1.37.12": nil, "v1.38.0": off, "v1.40.0-rc.1": off} {
		dir := t.TempDir()
		out, err := configureVersion(t, version, dir, "lb", threeHosts, "192.0.2.1")
		require.NoError(t, err, out)
		var patch corev1.Pod
		require.NoError(t, yaml.UnmarshalStrict([]byte(readFile(t, dir, "stock", "kube-apiserver.yaml")), &patch))
		require.Equal(t, want, patch.Spec.Containers[0].Args, version)
	}
}

func TestKubeadmWithAnyNumberOfMembers(t *testing.T) {
	tier.Set(t, tier.CI)
	names := []string{"ash", "birch", "cedar", "dogwood", "elm"}
	for n := 1; n <= len(names); n++ {
		dir := t.TempDir()
		out, err := configure(t, "--members="+strings.Join(names[:n], ","), dir, "lb", threeHosts, "192.0.2.1")
		require.NoError(t, err, out)
		file, err := configfile.Read(filepath.Join(dir, "metaetcd.yaml"))
		require.NoError(t, err)
		require.Equal(t, names[:n], file.Names())
		require.NoError(t, file.CheckPlacement(file.Names()))
		cfg, err := file.Settings()
		require.NoError(t, err)
		var used []string
		for _, rule := range cfg.Placement.Rules {
			used = append(used, rule.Members...)
		}
		require.Subset(t, used, names[:n], "a member has no keys")
	}
}

func TestKubeadmKeepsOnlyItsOwnFile(t *testing.T) {
	tier.Set(t, tier.CI)
	dir := t.TempDir()
	path := filepath.Join(dir, "metaetcd.yaml")
	over := func(text string) (string, error) {
		require.NoError(t, os.WriteFile(path, []byte(text), 0o600))
		return configure(t, dir, "lb", threeHosts, "192.0.2.1")
	}
	packaged := readFile(t, top, "deploy", "systemd", "metaetcd.yaml")
	out, err := over(packaged)
	require.NoError(t, err, out)
	own := readFile(t, path)
	require.Contains(t, own, "https://192.0.2.3:12400")

	out, err = over(own + "# edited\n")
	require.NoError(t, err, out)
	require.Equal(t, own+"# edited\n", readFile(t, path))

	out, err = over(packaged + "# edited\n")
	require.Error(t, err)
	require.Contains(t, out, "is not for these hosts")
	require.Equal(t, packaged+"# edited\n", readFile(t, path))
}

func TestKubeadmRejectsBadInput(t *testing.T) {
	tier.Set(t, tier.CI)
	dir := filepath.Join(t.TempDir(), "metaetcd")
	for want, args := range map[string][]string{
		"usage: ":              {dir, "lb"},
		"HOST or HOST:PORT":    {dir, "https://lb", threeHosts, "192.0.2.1"},
		"not an IPv4 address":  {dir, "lb", "a,b,c", "a"},
		"three different":      {dir, "lb", "192.0.2.1,192.0.2.2,192.0.2.1", "192.0.2.1"},
		"not one of the three": {dir, "lb", threeHosts, ""},
		"unknown option":       {"--member=a", dir, "lb", threeHosts, "192.0.2.1"},
		"at least one member":  {"--members=", dir, "lb", threeHosts, "192.0.2.1"},
		"no name for a member": {"--members=a/b", dir, "lb", threeHosts, "192.0.2.1"},
		"is taken":             {"--members=a,a", dir, "lb", threeHosts, "192.0.2.1"},
	} {
		out, err := configure(t, args...)
		require.Error(t, err, want)
		require.Contains(t, out, want)
		require.NoDirExists(t, dir)
	}
}
