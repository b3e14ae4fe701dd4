package node

import (
	"bytes"
	"os"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"
	"go.etcd.io/bbolt"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/server/v3/storage/wal"
	"go.uber.org/zap"
	"google.golang.org/protobuf/proto"
)

func writeFile(t *testing.T, path, text string) string {
	require.NoError(t, os.MkdirAll(filepath.Dir(path), 0o700))
	require.NoError(t, os.WriteFile(path, []byte(text), 0o600))
	return path
}

// createLog gives etcd's directory the log of a member of cluster 7, in which commits are the committed indexes.
func createLog(t *testing.T, dir string, memberID uint64, commits ...uint64) {
	ids, err := proto.Marshal(&pb.Metadata{ClusterID: new(uint64(7)), NodeID: &memberID})
	require.NoError(t, err)
	log, err := wal.Create(zap.NewNop(), filepath.Join(dir, "member", "wal"), ids)
	require.NoError(t, err)
	for _, commit := range commits {
		state := wal.MustUnmarshalState(nil)
		state.Commit = &commit
		require.NoError(t, log.Save(state, nil))
	}
	require.NoError(t, log.Close())
}

func TestDisk(t *testing.T) {
	d := disk{root: t.TempDir(), name: "ash"}
	dir := filepath.Join(d.home(), "data")
	require.Equal(t, data{dir: dir}, d.read())

	// What an interrupted start leaves is no data.
	require.NoError(t, d.prepare(d.read()))
	require.NoError(t, os.MkdirAll(filepath.Join(dir, "member", "snap"), 0o700))
	require.Equal(t, data{dir: dir, starting: true}, d.read())
	require.NoError(t, d.prepare(d.read()))
	require.NoDirExists(t, filepath.Join(dir, "member"))

	createLog(t, dir, 9)
	log := d.read().log
	require.Equal(t, data{kind: hasLog, dir: dir, log: log, clusterID: 7, memberID: 9, unused: true}, d.read())
	require.NoError(t, d.read().discard())
	createLog(t, dir, 9, 1)
	require.False(t, d.read().unused)
	require.NoError(t, os.Truncate(log, 0))
	require.Equal(t, noLog, d.read().kind, "a broken log is not an empty disk, even beside the marker")
	require.NoError(t, d.read().settle())
	require.NoError(t, os.Remove(log))
	require.Equal(t, noLog, d.read().kind)
	require.NoError(t, os.Symlink("nowhere", log))
	require.Equal(t, unreadable, d.read().kind, "an error of the system says nothing about the data")

	aside, err := d.read().moveAside()
	require.NoError(t, err)
	require.DirExists(t, filepath.Join(aside, "wal"))
	require.Equal(t, data{dir: dir}, d.read())
	require.Equal(t, []string{aside}, d.asides())

	require.NoError(t, os.RemoveAll(dir))
	require.Equal(t, unmounted, d.read().kind)
	createLog(t, d.home(), 9)
	require.Equal(t, hasLog, d.read().kind)
	require.Equal(t, d.home(), d.read().dir)
	require.False(t, d.read().unused, "only the marker proves that a server is new")
}

func TestCloneDoesNotInheritThePermission(t *testing.T) {
	d := disk{root: t.TempDir(), name: "ash", peer: "https://a:2"}
	createLog(t, d.home(), 9)
	flags := func(d disk) [2]bool { return [2]bool{d.read().ranAlone, d.read().allowed} }
	require.Equal(t, [2]bool{false, false}, flags(d))
	require.NoError(t, d.read().markAlone(""))
	require.Equal(t, [2]bool{true, false}, flags(d))
	require.NoError(t, d.read().markAlone(d.peer))
	require.Equal(t, [2]bool{true, true}, flags(d))
	require.Equal(t, [2]bool{true, false}, flags(disk{root: d.root, name: d.name, peer: "https://b:2"}))
	require.NoError(t, os.Truncate(d.read().log, 0))
	require.Equal(t, [2]bool{true, true}, flags(d), "the marker outlasts the log")
	require.NoError(t, d.read().endAlone())
	require.Equal(t, [2]bool{false, false}, flags(d))
}

func orderOf(t *testing.T, d disk) string {
	order, err := d.ordered()
	require.NoError(t, err)
	return order
}

func TestFilesOfRelease05(t *testing.T) {
	d := disk{root: t.TempDir(), name: "ash", peer: "https://a:2"}
	writeFile(t, filepath.Join(d.root, ".node/ash.force"), "0 0\n")
	writeFile(t, filepath.Join(d.root, "ash/data/new"), "")
	writeFile(t, filepath.Join(d.root, "ash/data/aside-20300101T000000Z/snap/db"), "")
	require.True(t, d.read().starting)
	require.Equal(t, d.read().identity(), orderOf(t, d))
	require.Len(t, d.asides(), 1)

	createLog(t, filepath.Join(d.root, "ash/data"), 0x1a)
	writeFile(t, filepath.Join(d.root, ".node/ash.force"), "7 1a\n")
	require.Equal(t, d.read().identity(), orderOf(t, d))
}

func TestReadStored(t *testing.T) {
	d := disk{root: t.TempDir(), name: "ash"}
	createLog(t, d.home(), 1, 5, 8)
	require.Equal(t, stored{index: 8}, d.read().readStored())

	path := writeFile(t, filepath.Join(d.home(), "member/snap/db"), "")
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
	require.Equal(t, stored{members: answerOf("a", "x 1a 2b?").members, removed: []uint64{0x1a}, index: 8}, d.read().readStored())

	// A damaged database must not end the node.
	whole, err := os.ReadFile(path)
	require.NoError(t, err)
	head := whole[:2*os.Getpagesize()]
	for _, damaged := range []string{"", "text", string(head), string(head) + string(bytes.Repeat([]byte{0xff}, len(whole)-len(head)))} {
		writeFile(t, path, damaged)
		require.Equal(t, stored{index: 8}, d.read().readStored())
	}
}
