package snapshot_test

import (
	"crypto/sha256"
	"os"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"
	bolt "go.etcd.io/bbolt"

	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/snapshot"
)

// Verify rejects an invalid snapshot with one line that says what is wrong.
func TestVerify(t *testing.T) {
	summed := func(b []byte) []byte {
		sum := sha256.Sum256(b)
		return append(b, sum[:]...)
	}
	other := filepath.Join(t.TempDir(), "other.db")
	db, err := bolt.Open(other, 0o600, nil)
	require.NoError(t, err)
	require.NoError(t, db.Close())
	database, err := os.ReadFile(other)
	require.NoError(t, err)
	damaged := summed(append([]byte(nil), database...))
	damaged[700]++
	for name, c := range map[string]struct {
		file []byte
		want string
	}{
		"empty":              {nil, "it is empty"},
		"a copy of the data": {database, "no checksum at its end"},
		"cut short":          {summed(database)[:9000], "no checksum at its end"},
		"damaged":            {damaged, "is damaged"},
		"something else":     {summed(make([]byte, 4096)), "is not a snapshot of an etcd"},
		"another database":   {summed(database), "a database without keys"},
	} {
		t.Run(name, func(t *testing.T) {
			file := filepath.Join(t.TempDir(), "file")
			require.NoError(t, os.WriteFile(file, c.file, 0o600))
			err := verify(t, file)
			require.ErrorContains(t, err, c.want)
			require.ErrorContains(t, err, file)
			require.NotContains(t, err.Error(), "\n")
		})
	}
	require.ErrorIs(t, verify(t, filepath.Join(t.TempDir(), "none")), os.ErrNotExist)
	require.ErrorContains(t, verify(t, t.TempDir()), "is a directory")
}

func verify(t *testing.T, file string) error {
	_, err := snapshot.Verify(t.Context(), file)
	return err
}
