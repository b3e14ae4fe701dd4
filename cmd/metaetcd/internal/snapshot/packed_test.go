package snapshot_test

import (
	"archive/tar"
	"archive/zip"
	"bytes"
	"compress/gzip"
	"context"
	"io"
	"os"
	"path/filepath"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/snapshot"
	"github.com/metaetcd/metaetcd/metaetcdtest"
)

func gzipped(t *testing.T, content []byte) []byte {
	var b bytes.Buffer
	w := gzip.NewWriter(&b)
	_, err := w.Write(content)
	require.NoError(t, err)
	require.NoError(t, w.Close())
	return b.Bytes()
}

func zipped(t *testing.T, files ...[]byte) []byte {
	var b bytes.Buffer
	w := zip.NewWriter(&b)
	for i, content := range files {
		entry, err := w.Create("backup/" + string(rune('a'+i)))
		require.NoError(t, err)
		_, err = entry.Write(content)
		require.NoError(t, err)
	}
	require.NoError(t, w.Close())
	return b.Bytes()
}

func TestPackedSnapshots(t *testing.T) {
	t.Parallel()
	etcd := metaetcdtest.Plain(t, metaetcdtest.WithUnsafeNoFsync()).Client(t)
	_, err := etcd.Put(t.Context(), "k", "v")
	require.NoError(t, err)
	stream, err := etcd.Snapshot(t.Context())
	require.NoError(t, err)
	plain, err := io.ReadAll(stream)
	require.NoError(t, err)
	require.NoError(t, stream.Close())
	write := func(content []byte) string {
		file := filepath.Join(t.TempDir(), "file")
		require.NoError(t, os.WriteFile(file, content, 0o600))
		return file
	}
	state, unsummed := []byte(`{"desiredState":{}}`), plain[:len(plain)-32]

	var sums []string
	for i, content := range [][]byte{plain, gzipped(t, plain), zipped(t, plain), zipped(t, state, plain), gzipped(t, unsummed)} {
		file, raw := write(content), i == 4
		r, err := snapshot.Restore(t.Context(), file, snapshot.RestoreOptions{TempDir: t.TempDir(), SkipHashCheck: raw})
		require.NoError(t, err, i)
		resp, err := r.Get(t.Context(), "k")
		require.NoError(t, err)
		require.Equal(t, "v", string(resp.Kvs[0].Value))
		require.NoError(t, r.Close())
		status, err := snapshot.Verify(t.Context(), file)
		require.Equal(t, raw, err != nil, "%d: %v", i, err)
		require.True(t, raw || status.Revision == 2, "%d: %+v", i, status)
		sums = append(sums, r.Sum)
	}
	require.Len(t, slices.Compact(sums), 1, "an import may resume with any of them")

	interrupted, interrupt := context.WithCancel(t.Context())
	interrupt()
	temp := t.TempDir()
	_, err = snapshot.Restore(interrupted, write(gzipped(t, plain)), snapshot.RestoreOptions{TempDir: temp})
	require.Equal(t, context.Canceled, err)
	require.NoError(t, os.Remove(temp), "no copy is left")

	var tarred bytes.Buffer
	require.NoError(t, tar.NewWriter(&tarred).WriteHeader(&tar.Header{Name: "snapshot.db"}))
	sqlite := append([]byte("SQLite format 3\x00"), make([]byte, 4080)...)
	half := func(b []byte) []byte { return b[:len(b)/2] }
	for _, c := range []struct {
		content []byte
		want    string
	}{
		{sqlite, "it is an SQLite database"},
		{gzipped(t, sqlite), "what it unpacks to is an SQLite database"},
		{zipped(t, sqlite), `"backup/a" (an SQLite database`},
		{gzipped(t, tarred.Bytes()), "a tar archive"},
		{[]byte("\x28\xb5\x2f\xfd\x00"), "zstd"},
		{state, "it is text"},
		{zipped(t, plain, plain), "has 2 snapshots"},
		{zipped(t), "without a snapshot"},
		{half(gzipped(t, plain)), "cut short"},
		{half(zipped(t, plain)), "cut short"},
	} {
		for _, skip := range []bool{false, true} {
			_, err := snapshot.Restore(t.Context(), write(c.content), snapshot.RestoreOptions{TempDir: t.TempDir(), SkipHashCheck: skip})
			require.ErrorContains(t, err, c.want)
			require.NotContains(t, err.Error(), "--skip-hash-check")
		}
	}
	require.ErrorContains(t, verify(t, write(gzipped(t, slices.Concat(unsummed, make([]byte, 32))))), "checksum mismatch")
}
