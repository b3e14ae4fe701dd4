package bridge

import (
	"cmp"
	"context"
	"io"
	"strconv"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"golang.org/x/sync/semaphore"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
)

func rejection() *pb.WatchResponse {
	return &pb.WatchResponse{WatchId: clientv3.InvalidWatchID, Created: true, Canceled: true, CancelReason: "rejected"}
}

func rejectAll(s pb.Watch_WatchServer) error {
	for {
		if _, err := s.Recv(); err != nil {
			return err
		}
		if err := s.Send(rejection()); err != nil {
			return err
		}
	}
}

func TestWhatWaitsAfterARejection(t *testing.T) {
	created := func(id int64) *pb.WatchResponse { return &pb.WatchResponse{WatchId: id, Created: true} }
	compacted := func(id int64) *pb.WatchResponse {
		return &pb.WatchResponse{WatchId: id, Canceled: true, CompactRevision: 2}
	}
	unavailable := status.Error(codes.Unavailable, "resume elsewhere")
	type responses = []*pb.WatchResponse
	for name, c := range map[string]struct {
		responses responses
		end       error
		waits     bool
	}{
		"another rejection":            {responses{rejection(), rejection()}, unavailable, true},
		"rejections beside a watcher":  {responses{created(0), rejection(), rejection()}, unavailable, false},
		"the end of the last watcher":  {responses{rejection(), created(0), compacted(0)}, unavailable, true},
		"the end of one watcher":       {responses{rejection(), created(0), created(1), compacted(0)}, unavailable, false},
		"no leader":                    {responses{rejection(), created(0)}, rpctypes.ErrGRPCNoLeader, true},
		"the end of the stream":        {responses{rejection()}, nil, true},
		"one after the last watcher":   {responses{created(0), compacted(0), rejection()}, unavailable, true},
		"nothing without a rejection":  {responses{created(0), compacted(0), created(1), compacted(1)}, rpctypes.ErrGRPCNoLeader, false},
		"no error that lets it resume": {responses{rejection(), created(0)}, unavailable, false},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				server := &fakeWatch{serve: func(s pb.Watch_WatchServer) error {
					for _, resp := range c.responses {
						assert.NoError(t, s.Send(resp))
					}
					return c.end
				}}
				stream, err := graceClient{WatchClient(server), semaphore.NewWeighted(allGraces)}.Watch(t.Context())
				require.NoError(t, err)
				began := time.Now()
				for _, want := range c.responses {
					got, err := stream.Recv()
					require.NoError(t, err)
					require.Same(t, want, got)
				}
				_, err = stream.Recv()
				require.ErrorIs(t, err, cmp.Or(c.end, io.EOF))
				require.Equal(t, c.waits, time.Since(began) >= rejectionGrace)
			})
		})
	}
}

// closable stands in for clientv3's watcher, which cannot run in synctest.
type closable struct{ clientv3.Watcher }

func (closable) Close() error { return nil }

func TestCloseWaitsAfterARejection(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		graces := semaphore.NewWeighted(allGraces)
		for _, streamGoesOn := range []bool{false, true} {
			ctx, cancel := context.WithCancel(t.Context())
			stream, err := graceClient{WatchClient(&fakeWatch{serve: rejectAll}), graces}.Watch(ctx)
			require.NoError(t, err)
			require.NoError(t, stream.Send(&pb.WatchRequest{}))
			_, err = stream.Recv()
			require.NoError(t, err)
			if !streamGoesOn {
				cancel()
			}
			began := time.Now()
			require.NoError(t, graceWatcher{closable{}, graces}.Close())
			require.Equal(t, streamGoesOn, time.Since(began) >= rejectionGrace)
			cancel()
		}
	})
}

// TestRejectedWatchesReturn deadlocks with clientv3's own constructor.
func TestRejectedWatchesReturn(t *testing.T) {
	const streams, watches = 200, 2
	ctx, cancel := context.WithTimeout(t.Context(), waitTimeout)
	defer cancel()
	w := NewWatcher(WatchClient(&fakeWatch{serve: rejectAll}), nil)
	var watching sync.WaitGroup
	for i := range streams {
		stream := metadata.AppendToOutgoingContext(ctx, "stream", strconv.Itoa(i)) // clientv3 has one for each set of metadata.
		for range watches {
			watching.Go(func() {
				resp := <-w.Watch(stream, "k")
				assert.EqualError(t, resp.Err(), "rejected")
			})
		}
	}
	watching.Wait()
	require.NoError(t, ctx.Err())
	require.NoError(t, w.Close())
}
