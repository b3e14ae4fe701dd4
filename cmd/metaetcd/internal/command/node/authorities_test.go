package node

import (
	"os"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestFindsKeysOfAuthorities(t *testing.T) {
	dir := t.TempDir()
	write := func(name string) string {
		path := filepath.Join(dir, name)
		require.NoError(t, os.MkdirAll(filepath.Dir(path), 0o700))
		require.NoError(t, os.WriteFile(path, nil, 0o600))
		return path
	}
	near := []string{write("metaetcd.yaml"), write("pki/metaetcd/clusters/tls.crt")}
	write("pki/metaetcd/clusters/tls.key")
	write("pki/authorities/clusters.crt")
	write("pki-authorities/users.retired-20260101T000000000Z.key")
	harmless := authorityKeysNear(near) // those above the test's directory
	for _, path := range harmless {
		require.NotContains(t, path, dir)
	}
	keys := []string{write("pki/authorities/clusters.key"), write("pki-authorities/users.next.key"), write("authorities/users.key")}
	require.ElementsMatch(t, append(keys, harmless...), authorityKeysNear(near))
}
