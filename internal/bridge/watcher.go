package bridge

import (
	"context"
	"errors"
	"math"
	"runtime"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"golang.org/x/sync/semaphore"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// rejectionGrace is how long clientv3 gets to end a rejected watcher. It needs
// only one turn of a goroutine, but gives no sign of it.
const rejectionGrace = time.Second

// NewWatcher is clientv3.NewWatchFromWatchClient for a bridged client.
//
// A server rejects a watcher with a response that is both Created and Canceled.
// clientv3 deadlocks if the stream ends before that watcher's goroutine has sent on
// watchGRPCStream.closingc. Close and all later watches of the stream then block.
// The latency of a connection mostly hides this, but a bridge has none. So after a
// rejection, whatever would end the stream waits for rejectionGrace: an error, the
// end of its last watcher, and Close.
func NewWatcher(client pb.WatchClient, cli *clientv3.Client) clientv3.Watcher {
	graces := semaphore.NewWeighted(allGraces)
	return graceWatcher{clientv3.NewWatchFromWatchClient(graceClient{client, graces}, cli), graces}
}

// allGraces is the weight of Close. Each running grace period has a weight of 1.
const allGraces = math.MaxInt64

type graceWatcher struct {
	clientv3.Watcher
	graces *semaphore.Weighted
}

// Close waits for the running grace periods, and holds back further rejections.
func (w graceWatcher) Close() error {
	_ = w.graces.Acquire(context.Background(), allGraces) // It fails only with its context.
	defer w.graces.Release(allGraces)
	return w.Watcher.Close()
}

type graceClient struct {
	pb.WatchClient
	graces *semaphore.Weighted
}

// Watch implements pb.WatchClient.
func (c graceClient) Watch(ctx context.Context, opts ...grpc.CallOption) (pb.Watch_WatchClient, error) {
	stream, err := c.WatchClient.Watch(ctx, opts...)
	if err != nil {
		return nil, err
	}
	return &graceStream{Watch_WatchClient: stream, graces: c.graces, watchers: map[int64]struct{}{}}, nil
}

// graceStream is a stream of clientv3. Only Recv uses its fields.
type graceStream struct {
	pb.Watch_WatchClient
	graces    *semaphore.Weighted
	watchers  map[int64]struct{} // the ids of those that are created and not canceled
	emptied   time.Time          // when the last of them was canceled
	graceOver <-chan struct{}    // of the last rejection; nil before the first
}

// Recv returns the next response, late if it might end the stream too early.
func (s *graceStream) Recv() (*pb.WatchResponse, error) {
	resp, err := s.Watch_WatchClient.Recv()
	switch {
	case err != nil && resumesAfter(err):
		// Let a rejected watcher's goroutine run. A whole grace period would delay the
		// watchers that resume.
		runtime.Gosched()
		return nil, err
	case err != nil:
		s.awaitGrace()
		return nil, err
	case resp.Created && resp.Canceled:
		if len(s.watchers) == 0 {
			// The goroutine of an earlier watcher may still exit, and so end the stream.
			_ = syncutil.Pause(s.Context(), time.Until(s.emptied.Add(rejectionGrace)))
			s.awaitGrace()
		}
		return resp, s.beginGrace()
	case resp.Created:
		s.watchers[resp.WatchId] = struct{}{}
	case resp.Canceled:
		if delete(s.watchers, resp.WatchId); len(s.watchers) == 0 {
			s.awaitGrace()
			s.emptied = time.Now()
		}
	}
	return resp, nil
}

// beginGrace starts the grace period of a rejection. It ends early with the
// stream, which clientv3 closes as soon as it has ended its only watcher.
func (s *graceStream) beginGrace() error {
	if err := s.graces.Acquire(s.Context(), 1); err != nil {
		return toStatus(err)
	}
	grace, cancel := context.WithTimeout(s.Context(), rejectionGrace)
	s.graceOver = grace.Done()
	context.AfterFunc(grace, func() {
		cancel()
		s.graces.Release(1)
	})
	return nil
}

// awaitGrace gives the goroutine of the last rejected watcher its turn.
func (s *graceStream) awaitGrace() {
	if s.graceOver != nil {
		<-s.graceOver
		runtime.Gosched() // A timer jumps the scheduler's queue, in which the goroutine may still be.
	}
}

// resumesAfter reports whether clientv3 resumes its watchers after an error.
func resumesAfter(err error) bool {
	return status.Code(err) == codes.Unavailable && !errors.Is(rpctypes.Error(err), rpctypes.ErrNoLeader)
}
