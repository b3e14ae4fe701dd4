package hosts

import (
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"testing"

	"github.com/stretchr/testify/require"
)

// BuildPackage builds a checkout's Debian package for this machine as a release does,
// and writes it to a file. That may need the network, so call it outside a lab.
func BuildPackage(t *testing.T, checkout, version, file string) {
	t.Helper()
	dist := t.TempDir()
	cmd := exec.CommandContext(t.Context(), filepath.Join(checkout, "scripts", "dist.sh"))
	cmd.Env = append(os.Environ(), "DIST="+dist, "VERSION="+version, "PLATFORMS=linux/"+runtime.GOARCH)
	output, err := cmd.CombinedOutput()
	require.NoError(t, err, "%s", output)
	content, err := os.ReadFile(filepath.Join(dist, "metaetcd_"+version[1:]+"_linux_"+runtime.GOARCH+".deb"))
	require.NoError(t, err)
	require.NoError(t, os.WriteFile(file, content, 0o644))
}
