package snapshot

import (
	"io"
	"os"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"
	"golang.org/x/sync/errgroup"
)

// If two backups to the same file overlap, the file holds exactly one of them.
func TestConcurrentSaves(t *testing.T) {
	const size = 16 << 20
	path := filepath.Join(t.TempDir(), "backup.db")
	var saving errgroup.Group
	for i := range 2 {
		f, err := os.Create(filepath.Join(t.TempDir(), "database"))
		require.NoError(t, err)
		defer func() { _ = f.Close() }()
		_, err = f.WriteAt([]byte{byte(i)}, 0)
		require.NoError(t, err)
		require.NoError(t, f.Truncate(size))
		saving.Go(func() error { return (&Snapshot{file: f, size: size}).finish(t.Context(), path, io.Discard) })
	}
	require.NoError(t, saving.Wait())
	_, err := Verify(t.Context(), path)
	require.ErrorContains(t, err, "is not a snapshot of an etcd", "its checksum is right, and there is no more to it")
	left, err := os.ReadDir(filepath.Dir(path))
	require.NoError(t, err)
	require.Len(t, left, 1)
}
