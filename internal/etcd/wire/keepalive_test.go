package wire

import (
	"context"
	"sync/atomic"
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

// fakeKeepAliveServers is a cluster that elects a leader at a given time, if that is not zero.
type fakeKeepAliveServers struct {
	servers int
	elects  time.Time
	opens   func(ctx context.Context, attempt int) (pb.Lease_LeaseKeepAliveClient, error)
	term    atomic.Uint64
}

func (f *fakeKeepAliveServers) count() int         { return f.servers }
func (f *fakeKeepAliveServers) generation() uint64 { return f.term.Load() }

func (f *fakeKeepAliveServers) refresh() {
	if !f.elects.IsZero() {
		time.AfterFunc(time.Until(f.elects), func() { f.term.Store(1) })
	}
}

func (f *fakeKeepAliveServers) open(ctx context.Context, attempt int) (pb.Lease_LeaseKeepAliveClient, error) {
	return f.opens(ctx, attempt)
}

// A stream that opens more attempts than a case has delays for makes the test panic.
func TestKeepAlivesAreHedged(t *testing.T) {
	const (
		requests = 4
		hedge    = keepAliveHedgeDelay
		slow     = time.Second
		hung     = time.Hour
		fails    = -1
	)
	for name, c := range map[string]struct {
		servers  int
		election time.Duration   // when it ends
		delays   []time.Duration // by attempt
		want     time.Duration
	}{
		"healthy":                 {3, 0, []time.Duration{0}, 0},
		"a server hangs":          {3, 0, []time.Duration{hung, 0}, hedge},
		"an election":             {3, 2 * time.Second, []time.Duration{hung, hung, fails, hung, hung, 0}, 2*time.Second + 2*hedge},
		"an election, one server": {1, 2 * time.Second, []time.Duration{hung, 0}, 2*time.Second + hedge},
		"all are slow":            {3, 0, []time.Duration{slow, slow, slow, slow}, requests * slow},
		"all are very slow":       {3, 0, []time.Duration{hung, hung, hung, hung}, requests * hung},
		"the only server is slow": {1, 0, []time.Duration{slow}, requests * slow},
		"hung and slow":           {3, 0, []time.Duration{hung, slow, slow, hung}, hedge + requests*slow},
		"a tie":                   {3, 0, []time.Duration{hedge + 1, 1}, requests * (hedge + 1)},
	} {
		synctest.Test(t, func(t *testing.T) {
			open := make(chan struct{}, 100)
			servers := &fakeKeepAliveServers{servers: c.servers}
			if c.election > 0 {
				servers.elects = time.Now().Add(c.election)
			}
			servers.opens = func(ctx context.Context, attempt int) (pb.Lease_LeaseKeepAliveClient, error) {
				if c.delays[attempt] == fails {
					return nil, rpctypes.ErrGRPCNoLeader
				}
				open <- struct{}{}
				context.AfterFunc(ctx, func() { <-open })
				return delayedKeepAlives{ctx: ctx, delay: c.delays[attempt], requests: make(chan int64, requests)}, nil
			}
			s := newKeepAliveStream(t.Context(), servers)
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
	deny := func(context.Context, int) (pb.Lease_LeaseKeepAliveClient, error) {
		return nil, rpctypes.ErrGRPCPermissionDenied
	}
	_, err := newKeepAliveStream(t.Context(), &fakeKeepAliveServers{servers: 1, opens: deny}).Recv()
	require.ErrorIs(t, err, rpctypes.ErrGRPCPermissionDenied)
}
