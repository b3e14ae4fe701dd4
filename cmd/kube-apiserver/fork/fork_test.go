package fork

import (
	"bytes"
	"encoding/json"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/metaetcd/metaetcd/internal/testutil/tier"
)

const (
	self    = "github.com/metaetcd/metaetcd/cmd/kube-apiserver/fork"
	factory = "k8s.io/apiserver/pkg/storage/storagebackend/factory"
)

// TestPatchCompiles applies the patch to copies of the two packages that it
// changes. An overlay presents them as packages of this module, so nothing that
// imports the originals is compiled again.
func TestPatchCompiles(t *testing.T) {
	tier.Set(t, tier.Kube)
	here, err := os.Getwd()
	require.NoError(t, err)
	tree := t.TempDir()
	dirs := map[string]string{ // in Kubernetes' tree, by import path
		factory: "staging/src/" + factory,
		"k8s.io/kubernetes/cmd/kube-apiserver/app": "cmd/kube-apiserver/app",
	}
	for pkg, dir := range dirs {
		source := run(t, here, "go", "list", "-f", "{{.Dir}}", pkg)
		require.NoError(t, os.CopyFS(filepath.Join(tree, dir), os.DirFS(source)))
	}
	run(t, tree, "git", "init", "--quiet") // or an enclosing repository would be the base
	run(t, tree, "git", "apply", filepath.Join(here, "kubernetes.patch"))

	overlay := map[string]string{}
	for _, dir := range dirs {
		files, err := filepath.Glob(filepath.Join(tree, dir, "*.go"))
		require.NoError(t, err)
		for _, file := range files {
			text, err := os.ReadFile(file)
			require.NoError(t, err)
			text = bytes.ReplaceAll(text, []byte(strconv.Quote(factory)), []byte(strconv.Quote(self+"/factory")))
			require.NoError(t, os.WriteFile(file, text, 0o600))
			overlay[filepath.Join(here, filepath.Base(dir), filepath.Base(file))] = file
		}
	}
	text, err := json.Marshal(map[string]map[string]string{"Replace": overlay})
	require.NoError(t, err)
	overlayFile := filepath.Join(tree, "overlay.json")
	require.NoError(t, os.WriteFile(overlayFile, text, 0o600))

	run(t, here, "go", "build", "-overlay", overlayFile, self+"/app")
	imports := run(t, here, "go", "list", "-overlay", overlayFile, "-f", "{{.Imports}}", self+"/app")
	require.Contains(t, imports, "github.com/metaetcd/metaetcd/kube")
	require.Contains(t, imports, self+"/factory")
}

// run runs a command in dir and returns its output.
func run(t *testing.T, dir, name string, args ...string) string {
	t.Helper()
	var stderr strings.Builder
	cmd := exec.CommandContext(t.Context(), name, args...)
	cmd.Dir, cmd.Stderr = dir, &stderr
	out, err := cmd.Output()
	require.NoError(t, err, stderr.String())
	return strings.TrimSpace(string(out))
}
