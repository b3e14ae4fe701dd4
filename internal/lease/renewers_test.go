package lease

import (
	"context"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.uber.org/zap"
	"google.golang.org/grpc"

	"github.com/metaetcd/metaetcd/internal/syncutil"
	"github.com/metaetcd/metaetcd/internal/testutil/seed"
)

const (
	manyTimers = 3000
	shortTTL   = 10
)

// distantFollower serves the keep-alives of each stream in turn, and asks a leader
// that is 20 ms away for each.
type distantFollower struct{ pb.LeaseClient }

func (distantFollower) LeaseKeepAlive(ctx context.Context, _ ...grpc.CallOption) (pb.Lease_LeaseKeepAliveClient, error) {
	return &forwardedStream{ctx: ctx, requests: make(chan int64, manyTimers)}, nil
}

type forwardedStream struct {
	grpc.ClientStream
	ctx      context.Context
	requests chan int64
}

func (s *forwardedStream) Send(r *pb.LeaseKeepAliveRequest) error {
	s.requests <- r.ID
	return nil
}

func (s *forwardedStream) Recv() (*pb.LeaseKeepAliveResponse, error) {
	select {
	case id := <-s.requests:
		return &pb.LeaseKeepAliveResponse{ID: id, TTL: shortTTL}, syncutil.Pause(s.ctx, 20*time.Millisecond)
	case <-s.ctx.Done():
		return nil, s.ctx.Err()
	}
}

// Clients renew after a third of the TTL, so a round must take no longer.
func TestManyTimersAreRenewedThroughADistantFollower(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		stopper := syncutil.NewStopper(t.Context())
		defer stopper.Wait()
		defer stopper.Stop(nil)
		all := newRenewers(stopper, Config{Lease: distantFollower{}, Logger: zap.NewNop()})
		var renewed atomic.Int64
		for range manyTimers {
			grant := seed.Rand(t).Int64()
			all.of(grant).started(grant, time.Now(), shortTTL)
			all.of(grant).add(t.Context(), grant, func(ttl int64, err error) {
				if ttl == shortTTL && err == nil {
					renewed.Add(1)
				}
			})
		}
		time.Sleep(shortTTL * time.Second / 3)
		require.EqualValues(t, manyTimers, renewed.Load())
	})
}
