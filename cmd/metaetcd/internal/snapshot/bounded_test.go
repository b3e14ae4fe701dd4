package snapshot

import (
	"bytes"
	"compress/gzip"
	"encoding/binary"
	"errors"
	"os"
	"path/filepath"
	"runtime"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestPackedSnapshotIsBounded(t *testing.T) {
	// packed returns a gzip file of 40 MiB, whose database announces some pages.
	packed := func(pages uint64) string {
		database := make([]byte, 40<<20)
		copy(database[16:], "\xed\xda\x0c\xed")
		binary.LittleEndian.PutUint32(database[24:], 1<<16)
		binary.LittleEndian.PutUint64(database[56:], pages)
		var content bytes.Buffer
		w, err := gzip.NewWriterLevel(&content, gzip.BestSpeed)
		require.NoError(t, err)
		_, err = w.Write(database)
		require.NoError(t, errors.Join(err, w.Close()))
		path := filepath.Join(t.TempDir(), "snapshot.gz")
		require.NoError(t, os.WriteFile(path, content.Bytes(), 0o600))
		return path
	}
	cases := map[uint64]string{4: "it unpacks to more than its database of 262 kB"}
	if runtime.GOOS == "linux" {
		cases[1<<60] = "can spare: choose another temporary directory"
	}
	for pages, want := range cases {
		path, dir := packed(pages), t.TempDir()
		t.Setenv("TMPDIR", dir)
		_, err := Restore(t.Context(), path, RestoreOptions{SkipHashCheck: true})
		require.ErrorContains(t, err, want)
		_, err = Verify(t.Context(), path)
		require.ErrorContains(t, err, want)
		left, err := os.ReadDir(dir)
		require.NoError(t, err)
		require.Empty(t, left)
	}
}
