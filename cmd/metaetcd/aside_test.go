package main

import (
	"fmt"
	"os"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/metaetcd/metaetcd/internal/testutil/tier"
	"github.com/metaetcd/metaetcd/metaetcdtest"
)

func TestNodeStatusOfDataSetAside(t *testing.T) {
	tier.Set(t, tier.CI)
	t.Parallel()
	cluster := metaetcdtest.New(t, 1, metaetcdtest.WithUnsafeNoFsync())
	meta := cluster.Client(t)
	for _, key := range []string{"/a", "/b", "/a", "/deleted"} {
		_, err := meta.Put(bounded(t), key, "value")
		require.NoError(t, err)
	}
	last, err := meta.Delete(bounded(t), "/deleted")
	require.NoError(t, err)
	database, err := os.ReadFile(saveEtcd(t, cluster.Members[0]))
	require.NoError(t, err)

	dir := t.TempDir()
	setAside := func(path string, content []byte) {
		require.NoError(t, os.MkdirAll(filepath.Join(dir, path, "snap"), 0o700))
		require.NoError(t, os.WriteFile(filepath.Join(dir, path, "snap/db"), content, 0o600))
	}
	args := []string{"node", "status", "--aside", "--data-dir", dir}
	require.Contains(t, rejected(t, args[:3]...), "needs the --data-dir")
	require.Equal(t, "[]\n", succeed(t, append(args, "-w=json")...))
	const name = "ash/data/aside-20200102T030405Z"
	setAside(name, database)
	require.JSONEq(t,
		fmt.Sprintf(`[{"cluster": "ash", "directory": %q, "revision": %d, "keys": 2, "bytes": %d, "set_aside": "2020-01-02T03:04:05Z"}]`,
			filepath.Join(dir, name), last.Header.Revision, len(database)),
		succeed(t, append(args, "-w=json")...))

	setAside("birch/aside-renamed", database[:2*os.Getpagesize()])
	o := fails(t, args...)
	require.Regexp(t, `^ash, \S+, \d+, 2, \S+ kB, \d+h\w+\nbirch, \S+, \?, \?, \S+ kB, \?\n$`, o.stdout)
	require.Contains(t, o.stderr, "cannot read the database in")
}
