package wire

import (
	"context"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc"

	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// delayedKeepAlives serves keep-alives in turn, each after a delay.
type delayedKeepAlives struct {
	grpc.ClientStream
	ctx      context.Context
	delay    time.Duration
	requests chan int64
}

func (s delayedKeepAlives) Send(r *pb.LeaseKeepAliveRequest) error {
	s.requests <- r.ID
	return nil
}

func (s delayedKeepAlives) Recv() (*pb.LeaseKeepAliveResponse, error) {
	select {
	case id := <-s.requests:
		return &pb.LeaseKeepAliveResponse{ID: id}, syncutil.Pause(s.ctx, s.delay)
	case <-s.ctx.Done():
		return nil, s.ctx.Err()
	}
}

func TestKeepAlivesAreHedged(t *testing.T) {
	const (
		requests = 4
		hedge    = keepAliveHedgeDelay
		slow     = time.Second
		hung     = time.Hour
		fails    = -1
	)
	for name, c := range map[string]struct {
		delays []time.Duration // by attempt
		want   time.Duration
	}{
		"healthy":        {[]time.Duration{0}, 0},
		"a server hangs": {[]time.Duration{hung, 0}, hedge},
		"an election":    {[]time.Duration{hung, hung, fails, hung, 0}, 4 * hedge},
		"all are slow":   {[]time.Duration{slow, slow, slow, slow}, requests * slow},
		"hung and slow":  {[]time.Duration{hung, slow, slow, hung, slow}, hedge + requests*slow},
		"a tie":          {[]time.Duration{hedge + 1, 1}, requests * (hedge + 1)},
	} {
		synctest.Test(t, func(t *testing.T) {
			open := make(chan struct{}, 100)
			s := newKeepAliveStream(t.Context(), func(ctx context.Context, attempt int) (pb.Lease_LeaseKeepAliveClient, error) {
				if c.delays[attempt] == fails {
					return nil, rpctypes.ErrGRPCNoLeader
				}
				open <- struct{}{}
				context.AfterFunc(ctx, func() { <-open })
				return delayedKeepAlives{ctx: ctx, delay: c.delays[attempt], requests: make(chan int64, requests)}, nil
			})
			began := time.Now()
			for id := range int64(requests) {
				require.NoError(t, s.Send(&pb.LeaseKeepAliveRequest{ID: id}))
			}
			for id := range int64(requests) {
				resp, err := s.Recv()
				require.NoError(t, err, name)
				require.Equal(t, id, resp.ID, name)
			}
			require.LessOrEqual(t, time.Since(began), c.want, name)
			synctest.Wait()
			require.Len(t, open, 1, name)
		})
	}
}

func TestAKeepAliveStreamReportsItsFailure(t *testing.T) {
	_, err := newKeepAliveStream(t.Context(), func(context.Context, int) (pb.Lease_LeaseKeepAliveClient, error) {
		return nil, rpctypes.ErrGRPCPermissionDenied
	}).Recv()
	require.ErrorIs(t, err, rpctypes.ErrGRPCPermissionDenied)
}
