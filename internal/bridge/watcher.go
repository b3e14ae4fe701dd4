package bridge

import (
	"context"
	"errors"
	"math"
	"runtime"
	"sync"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"golang.org/x/sync/semaphore"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

// rejectionGrace is how long clientv3 gets to end a rejected watcher. It needs
// only one turn of a goroutine, but gives no sign of it.
const rejectionGrace = time.Second

// NewWatcher is clientv3.NewWatchFromWatchClient for a bridged client.
//
// clientv3 deadlocks if it ends a stream before the goroutine of a rejected
// watcher has reported back. Close and all later watches of that stream then
// block. The latency of a connection mostly hides this, but a bridge has none. So
// after a rejection, whatever would end the stream waits for rejectionGrace: an
// error, the end of its last watcher, and Close.
func NewWatcher(client pb.WatchClient, cli *clientv3.Client) clientv3.Watcher {
	g := newGraces()
	return graceWatcher{clientv3.NewWatchFromWatchClient(graceClient{client, g}, cli), g}
}

// graces holds the running grace periods of one watcher.
type graces struct {
	// running has a weight of 1 for each period. Close takes all of it.
	running *semaphore.Weighted

	mu sync.Mutex
	// latest has a context that ends with the period, by the context of the stream.
	// clientv3 keeps that when it reconnects.
	latest map[context.Context]context.Context
}

const allGraces = math.MaxInt64

func newGraces() *graces {
	return &graces{running: semaphore.NewWeighted(allGraces), latest: map[context.Context]context.Context{}}
}

// begin starts a grace period. It ends early with the stream, which clientv3 closes
// as soon as it has ended its only watcher.
func (g *graces) begin(stream context.Context) error {
	if err := g.running.Acquire(stream, 1); err != nil {
		return toStatus(err)
	}
	period, cancel := context.WithTimeout(stream, rejectionGrace)
	g.mu.Lock()
	defer g.mu.Unlock()
	g.latest[stream] = period
	context.AfterFunc(period, func() {
		cancel()
		g.running.Release(1)
		g.mu.Lock()
		defer g.mu.Unlock()
		if g.latest[stream] == period {
			delete(g.latest, stream)
		}
	})
	return nil
}

// await gives the goroutine of the stream's last rejected watcher its turn.
func (g *graces) await(stream context.Context) {
	g.mu.Lock()
	period := g.latest[stream]
	g.mu.Unlock()
	if period != nil {
		<-period.Done()
	}
	runtime.Gosched() // A timer jumps the scheduler's queue, in which that goroutine may still be.
}

type graceWatcher struct {
	clientv3.Watcher
	graces *graces
}

// Close waits for the running grace periods, and holds back further rejections.
func (w graceWatcher) Close() error {
	_ = w.graces.running.Acquire(context.Background(), allGraces) // It fails only with its context.
	defer w.graces.running.Release(allGraces)
	return w.Watcher.Close()
}

type graceClient struct {
	pb.WatchClient
	graces *graces
}

// Watch implements pb.WatchClient.
func (c graceClient) Watch(ctx context.Context, opts ...grpc.CallOption) (pb.Watch_WatchClient, error) {
	stream, err := c.WatchClient.Watch(ctx, opts...)
	if err != nil {
		return nil, err
	}
	return &graceStream{Watch_WatchClient: stream, graces: c.graces, watchers: map[int64]struct{}{}}, nil
}

// graceStream is a stream of clientv3.
type graceStream struct {
	pb.Watch_WatchClient
	graces   *graces
	watchers map[int64]struct{} // the ids of those that are created and not canceled; only Recv uses it
}

// Recv returns the next response, late if it might end the stream too early.
func (s *graceStream) Recv() (*pb.WatchResponse, error) {
	resp, err := s.Watch_WatchClient.Recv()
	switch {
	case err != nil:
		if !resumesAfter(err) {
			s.graces.await(s.Context())
		}
		return nil, err
	case resp.Canceled:
		delete(s.watchers, resp.WatchId)
		last := len(s.watchers) == 0
		if last {
			s.graces.await(s.Context())
		}
		if resp.Created || last { // The end of the last watcher must not overtake a later rejection either.
			return resp, s.graces.begin(s.Context())
		}
	case resp.Created:
		s.watchers[resp.WatchId] = struct{}{}
	}
	return resp, nil
}

// resumesAfter reports whether clientv3 resumes its watchers after an error.
func resumesAfter(err error) bool {
	return status.Code(err) == codes.Unavailable && !errors.Is(rpctypes.Error(err), rpctypes.ErrNoLeader)
}
