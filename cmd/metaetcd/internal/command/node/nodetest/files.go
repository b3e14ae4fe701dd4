package nodetest

import (
	"os"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/server/v3/storage/wal"
	"go.uber.org/zap"
	"google.golang.org/protobuf/proto"
)

// WriteFile creates a file and its directories, and returns path.
func WriteFile(t *testing.T, path, text string) string {
	require.NoError(t, os.MkdirAll(filepath.Dir(path), 0o700))
	require.NoError(t, os.WriteFile(path, []byte(text), 0o600))
	return path
}

// CreateLog gives etcd's directory the log of a member of cluster 7, in which commits are the committed indexes.
func CreateLog(t *testing.T, dir string, memberID uint64, commits ...uint64) {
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
