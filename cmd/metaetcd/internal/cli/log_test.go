package cli_test

import (
	"bytes"
	"io"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/spf13/pflag"
	"github.com/stretchr/testify/require"
	"go.uber.org/zap"

	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/cli"
)

func TestLogOutputs(t *testing.T) {
	dir := t.TempDir()
	file := filepath.Join(dir, "log")
	var stderr bytes.Buffer
	write := func(message string, args ...string) error {
		fs := pflag.NewFlagSet("", pflag.ContinueOnError)
		l := cli.AddLogFlags(fs, zap.InfoLevel, "json")
		require.NoError(t, fs.Parse(args))
		lg, err := l.Logger(&stderr)
		if err == nil {
			lg.Info(message)
			l.Close()
		}
		return err
	}
	require.NoError(t, write("first", "--log-outputs="+file))
	require.NoError(t, write("second", "--log-outputs=stderr, "+file))
	text, err := os.ReadFile(file)
	require.NoError(t, err)
	require.Regexp(t, `(?s)first.*second`, string(text))
	require.NotContains(t, stderr.String(), "first")
	require.Contains(t, stderr.String(), "second")

	for range 2 {
		require.NoError(t, write(strings.Repeat("x", 600<<10), "--log-outputs="+file, "--enable-log-rotation", `--log-rotation-config-json={"maxsize":1}`))
	}
	files, err := os.ReadDir(dir)
	require.NoError(t, err)
	require.Len(t, files, 2)

	require.ErrorContains(t, write("", "--log-outputs="+filepath.Join(dir, "none", "log")), "--log-outputs: ")
	require.ErrorContains(t, write("", "--enable-log-rotation"), "needs a file")
	require.ErrorContains(t, write("", "--log-outputs="+file, "--enable-log-rotation", "--log-rotation-config-json={"), "--log-rotation-config-json: ")
}

func TestLogFollowsLogrotate(t *testing.T) {
	for _, rotation := range []string{"--enable-log-rotation=false", "--enable-log-rotation"} {
		fs := pflag.NewFlagSet("", pflag.ContinueOnError)
		l := cli.AddLogFlags(fs, zap.InfoLevel, "json")
		require.NoError(t, fs.Parse([]string{rotation}))
		path := filepath.Join(t.TempDir(), "log")
		w, err := l.Open("audit-log-path", path, nil)
		require.NoError(t, err)
		t.Cleanup(l.Close)
		requireWritten := func(line string) {
			_, err := io.WriteString(w, line)
			require.NoError(t, err)
			text, err := os.ReadFile(path)
			require.NoError(t, err)
			require.Equal(t, line, string(text))
		}
		requireWritten("first")
		require.NoError(t, os.Rename(path, path+".1"))
		requireWritten("nocreate")
		require.NoError(t, os.Remove(path))
		require.NoError(t, os.WriteFile(path, nil, 0o600))
		requireWritten("create")
		require.NoError(t, os.Truncate(path, 0))
		requireWritten("copytruncate")

		require.NoError(t, os.Rename(path, path+".1"))
		require.NoError(t, os.Mkdir(path, 0o700))
		n, err := io.WriteString(w, "counts as dropped")
		require.Error(t, err)
		require.Zero(t, n)
		require.NoError(t, os.Remove(path))
		requireWritten("recovered")
	}
}
