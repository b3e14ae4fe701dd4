package main

import (
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/backup/store"
	"github.com/metaetcd/metaetcd/internal/testutil/tier"
)

// Root runs the commands, and the services run as another user.
func TestFilesBelongToTheService(t *testing.T) {
	if os.Geteuid() != 0 {
		tier.NotApplicable(t, "only root can give files away")
	}
	const service = 4242
	dir := t.TempDir()
	require.NoError(t, os.Chown(dir, service, service))
	text, err := os.ReadFile("../../deploy/systemd/three-hosts.yaml")
	require.NoError(t, err)
	config := filepath.Join(dir, "metaetcd.yaml")
	require.NoError(t, os.WriteFile(config, text, 0o644))
	defer syscall.Umask(syscall.Umask(0o077))

	succeed(t, "certificates", "--config", config)
	require.NoError(t, os.Remove(dir+"/pki/serve.pem"))
	require.NoError(t, errors.Join(os.Chown(dir+"/pki/clusters.pem", 0, service), os.Chmod(dir+"/pki/clusters.pem", 0o640)))
	succeed(t, "certificates", "--config", config)
	backup, err := store.Create(dir)
	require.NoError(t, err)
	require.NoError(t, backup.Put(t.Context(), "chain/segment", io.NewSectionReader(strings.NewReader("x"), 0, 1)))
	require.NoError(t, os.Chown(dir, 0, service)) // a directory that exists keeps its owner
	require.NoError(t, backup.Put(t.Context(), "chain/segment", io.NewSectionReader(strings.NewReader("y"), 0, 1)))

	for path, want := range map[string]string{
		"pki":                       "4242:4242 700",
		"pki/serve.pem":             "4242:4242 600",
		"pki/users-ca.crt":          "4242:4242 644",
		"pki/clusters.pem":          "0:4242 640",
		"pki-authorities":           "0:0 700",
		"pki-authorities/users.key": "0:0 600",
		"chain":                     "4242:4242 700",
		"chain/segment":             "4242:4242 600",
	} {
		var stat syscall.Stat_t
		require.NoError(t, syscall.Stat(filepath.Join(dir, path), &stat))
		assert.Equal(t, want, fmt.Sprintf("%d:%d %o", stat.Uid, stat.Gid, stat.Mode&0o777), path)
	}
}
