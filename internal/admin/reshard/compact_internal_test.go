package reshard

import (
	"context"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"go.uber.org/zap"
	"go.uber.org/zap/zaptest/observer"
	"google.golang.org/grpc"
	"google.golang.org/grpc/status"

	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// largeMember compacts as etcd does: each new revision queues a pass over all keys, which
// outlives its request. Any physical request waits for the queue.
type largeMember struct {
	pb.KVClient
	pass time.Duration

	compacted []int64
	idleAt    time.Time
}

func (m *largeMember) Compact(ctx context.Context, req *pb.CompactionRequest, _ ...grpc.CallOption) (*pb.CompactionResponse, error) {
	result := rpctypes.ErrGRPCCompacted
	if n := len(m.compacted); n == 0 || req.Revision > m.compacted[n-1] {
		result = nil
		m.compacted = append(m.compacted, req.Revision)
		m.idleAt = time.Now().Add(max(time.Until(m.idleAt), 0) + m.pass)
	}
	if syncutil.Pause(ctx, time.Until(m.idleAt)) != nil {
		return nil, status.FromContextError(ctx.Err()).Err()
	}
	return &pb.CompactionResponse{}, result
}

func TestSlowCompactionsDoNotPileUp(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		etcd := &largeMember{pass: 25 * time.Minute}
		core, warnings := observer.New(zap.WarnLevel)
		stopper := syncutil.NewStopper(t.Context())
		c := newCompactor(stopper, &Member{Name: "ash", KV: etcd}, zap.New(core))
		for rev := range int64(60) {
			time.Sleep(time.Minute)
			c.wrote(compactBytes, rev+1)
		}
		stopper.Stop(nil)
		stopper.Wait()
		require.Len(t, etcd.compacted, 3, "one after the other")
		require.Empty(t, warnings.All())
	})
}
