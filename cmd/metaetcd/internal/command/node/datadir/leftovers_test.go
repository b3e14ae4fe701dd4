package datadir

import (
	"os"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/server/v3/storage/wal"
	"go.etcd.io/etcd/server/v3/storage/wal/walpb"
	"go.etcd.io/raft/v3/raftpb"
	"go.uber.org/zap"

	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/command/node/rules"
)

func TestOnlyTheLastCommittedSnapshotIsInstalled(t *testing.T) {
	has := rules.Data{Dir: t.TempDir()}
	has.Log = filepath.Join(MemberDir(has), "wal", "any.wal")
	log, err := wal.Create(zap.NewNop(), filepath.Dir(has.Log), nil)
	require.NoError(t, err)
	for _, index := range []uint64{0x10, 0x20, 0x30} {
		require.NoError(t, log.SaveSnapshot(&walpb.Snapshot{Index: &index, Term: new(uint64(1)), ConfState: &raftpb.ConfState{}}))
	}
	require.NoError(t, log.Save(&raftpb.HardState{Term: new(uint64(1)), Commit: new(uint64(0x25))}, nil))
	require.NoError(t, log.Close())

	dir := filepath.Join(MemberDir(has), "snap")
	require.NoError(t, os.Mkdir(dir, 0o700))
	databaseBeside := func(name, content string) string {
		require.NoError(t, os.WriteFile(filepath.Join(dir, name), []byte(content), 0o600))
		require.NoError(t, InstallReceived(has, zap.NewNop()))
		text, err := os.ReadFile(filepath.Join(dir, "db"))
		require.NoError(t, err)
		return string(text)
	}
	require.Equal(t, "own", databaseBeside("db", "own"))
	require.Equal(t, "own", databaseBeside("0000000000000010.snap.db", "outdated"))
	require.Equal(t, "own", databaseBeside("0000000000000030.snap.db", "not committed"))
	require.Equal(t, "last", databaseBeside("0000000000000020.snap.db", "last"))
}
