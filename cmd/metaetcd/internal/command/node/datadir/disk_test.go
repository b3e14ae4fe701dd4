package datadir

import (
	"bytes"
	"os"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"
	"go.etcd.io/bbolt"

	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/command/node/nodetest"
	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/command/node/rules"
)

func TestDisk(t *testing.T) {
	d := Disk{Root: t.TempDir(), Name: "ash"}
	dir := filepath.Join(d.Home(), "data")
	require.Equal(t, rules.Data{Dir: dir}, d.Read())

	// What an interrupted start leaves is no data.
	require.NoError(t, d.Prepare(d.Read()))
	require.NoError(t, os.MkdirAll(filepath.Join(dir, "member", "snap"), 0o700))
	require.Equal(t, rules.Data{Dir: dir, Starting: true}, d.Read())
	require.NoError(t, d.Prepare(d.Read()))
	require.NoDirExists(t, filepath.Join(dir, "member"))

	nodetest.CreateLog(t, dir, 9)
	log := d.Read().Log
	require.Equal(t, rules.Data{Kind: rules.HasLog, Dir: dir, Log: log, ClusterID: 7, MemberID: 9, Unused: true}, d.Read())
	require.NoError(t, Discard(d.Read()))
	nodetest.CreateLog(t, dir, 9, 1)
	require.False(t, d.Read().Unused)
	require.NoError(t, os.Truncate(log, 0))
	require.Equal(t, rules.NoLog, d.Read().Kind, "a broken log is not an empty disk, even beside the marker")
	require.NoError(t, Settle(d.Read()))
	require.NoError(t, os.Remove(log))
	require.Equal(t, rules.NoLog, d.Read().Kind)
	require.NoError(t, os.Symlink("nowhere", log))
	require.Equal(t, rules.Unreadable, d.Read().Kind, "an error of the system says nothing about the data")

	aside, err := MoveAside(d.Read())
	require.NoError(t, err)
	require.DirExists(t, filepath.Join(aside, "wal"))
	require.Equal(t, rules.Data{Dir: dir}, d.Read())
	require.Equal(t, []string{aside}, d.Asides())

	require.NoError(t, os.RemoveAll(dir))
	require.Equal(t, rules.Unmounted, d.Read().Kind)
	nodetest.CreateLog(t, d.Home(), 9)
	require.Equal(t, rules.HasLog, d.Read().Kind)
	require.Equal(t, d.Home(), d.Read().Dir)
	require.False(t, d.Read().Unused, "only the marker proves that a server is new")
}

func TestCloneDoesNotInheritThePermission(t *testing.T) {
	d := Disk{Root: t.TempDir(), Name: "ash", Peer: "https://a:2"}
	nodetest.CreateLog(t, d.Home(), 9)
	flags := func(d Disk) [2]bool { return [2]bool{d.Read().RanAlone, d.Read().Allowed} }
	require.Equal(t, [2]bool{false, false}, flags(d))
	require.NoError(t, MarkAlone(d.Read(), ""))
	require.Equal(t, [2]bool{true, false}, flags(d))
	require.NoError(t, MarkAlone(d.Read(), d.Peer))
	require.Equal(t, [2]bool{true, true}, flags(d))
	require.Equal(t, [2]bool{true, false}, flags(Disk{Root: d.Root, Name: d.Name, Peer: "https://b:2"}))
	require.NoError(t, os.Truncate(d.Read().Log, 0))
	require.Equal(t, [2]bool{true, true}, flags(d), "the marker outlasts the log")
	require.NoError(t, EndAlone(d.Read()))
	require.Equal(t, [2]bool{false, false}, flags(d))
}

func orderOf(t *testing.T, d Disk) string {
	order, err := d.Ordered()
	require.NoError(t, err)
	return order
}

func TestFilesOfRelease05(t *testing.T) {
	d := Disk{Root: t.TempDir(), Name: "ash", Peer: "https://a:2"}
	nodetest.WriteFile(t, filepath.Join(d.Root, ".node/ash.force"), "0 0\n")
	nodetest.WriteFile(t, filepath.Join(d.Root, "ash/data/new"), "")
	nodetest.WriteFile(t, filepath.Join(d.Root, "ash/data/aside-20300101T000000Z/snap/db"), "")
	require.True(t, d.Read().Starting)
	require.Equal(t, Identity(d.Read()), orderOf(t, d))
	require.Len(t, d.Asides(), 1)

	nodetest.CreateLog(t, filepath.Join(d.Root, "ash/data"), 0x1a)
	nodetest.WriteFile(t, filepath.Join(d.Root, ".node/ash.force"), "7 1a\n")
	require.Equal(t, Identity(d.Read()), orderOf(t, d))
}

func TestReadStored(t *testing.T) {
	d := Disk{Root: t.TempDir(), Name: "ash"}
	nodetest.CreateLog(t, d.Home(), 1, 5, 8)
	require.Equal(t, rules.Stored{Index: 8}, ReadStored(d.Read()))

	path := nodetest.WriteFile(t, filepath.Join(d.Home(), "member/snap/db"), "")
	db, err := bbolt.Open(path, 0o600, nil)
	require.NoError(t, err)
	for _, record := range [][3]string{
		{"members", "1", `{"id":1,"peerURLs":["https://a:2"],"name":"a"}`},
		{"members", "2", `{"id":2,"peerURLs":["https://b:2"],"isLearner":true}`},
		{"members_removed", "1a", "removed"},
	} {
		require.NoError(t, db.Update(func(tx *bbolt.Tx) error {
			bucket, err := tx.CreateBucketIfNotExists([]byte(record[0]))
			require.NoError(t, err)
			return bucket.Put([]byte(record[1]), []byte(record[2]))
		}))
	}
	require.NoError(t, db.Close())
	members := nodetest.AnswerOf("a", "x 1a 2b?").Members
	require.Equal(t, rules.Stored{Members: members, Removed: []uint64{0x1a}, Index: 8}, ReadStored(d.Read()))

	// A damaged database must not end the node.
	whole, err := os.ReadFile(path)
	require.NoError(t, err)
	head := whole[:2*os.Getpagesize()]
	for _, damaged := range []string{"", "text", string(head), string(head) + string(bytes.Repeat([]byte{0xff}, len(whole)-len(head)))} {
		nodetest.WriteFile(t, path, damaged)
		require.Equal(t, rules.Stored{Index: 8}, ReadStored(d.Read()))
	}
}
