package releases_test

import (
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"

	"github.com/metaetcd/metaetcd/tests/internal/release"
)

const apidiffModule = "golang.org/x/exp/cmd/apidiff@v0.0.0-20260410095643-746e56fc9e2f"

// TestAPI fails if apidiff finds an incompatible change in a public package.
func TestAPI(t *testing.T) {
	skipIfShort(t)
	dir := t.TempDir()
	install := exec.CommandContext(t.Context(), "go", "install", apidiffModule)
	install.Env = append(install.Environ(), "GOBIN="+dir)
	succeeds(t, install)
	apidiff := func(root string, args ...string) string {
		cmd := exec.CommandContext(t.Context(), filepath.Join(dir, "apidiff"), args...)
		cmd.Dir = root
		return succeeds(t, cmd)
	}

	roots := map[release.Commit]string{}
	for _, commit := range []release.Commit{release.First, release.Second} {
		roots[commit] = release.Export(t, commit).Dir
	}
	today, released := filepath.Join(dir, "today"), filepath.Join(dir, "released")
	for _, pkg := range []string{"github.com/metaetcd/metaetcd", "github.com/metaetcd/metaetcd/metaetcdtest"} {
		apidiff("../..", "-w", today, pkg)
		for commit, root := range roots {
			apidiff(root, "-w", released, pkg)
			assert.Empty(t, strings.TrimSpace(apidiff(dir, "-incompatible", released, today)), "%s since %s", pkg, commit)
		}
	}
}
