package server

import (
	"context"
	"net"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	"go.uber.org/zap"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/grpc/test/bufconn"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/survey"
	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// slowEtcd is a server that takes a minute to defragment.
type slowEtcd struct {
	pb.UnimplementedMaintenanceServer
	hangs        atomic.Bool
	leads        atomic.Bool
	diskFull     atomic.Bool
	free         atomic.Int64 // of 1,000 bytes
	defragmented atomic.Int32
	busy         *sync.Mutex // shared by all servers
}

func (e *slowEtcd) Status(ctx context.Context, _ *pb.StatusRequest) (*pb.StatusResponse, error) {
	if e.hangs.Load() {
		<-ctx.Done()
	}
	st := &pb.StatusResponse{DbSize: 1000, DbSizeInUse: 1000 - e.free.Load(), Leader: 1}
	if e.leads.Load() {
		st.Header = &pb.ResponseHeader{MemberId: st.Leader}
	}
	return st, ctx.Err()
}

func (e *slowEtcd) Defragment(context.Context, *pb.DefragmentRequest) (*pb.DefragmentResponse, error) {
	if e.diskFull.Load() {
		return nil, status.Error(codes.Unknown, "no space left on device")
	}
	if !e.busy.TryLock() {
		return nil, status.Error(codes.Internal, "another server is being defragmented")
	}
	defer e.busy.Unlock()
	time.Sleep(time.Minute)
	e.free.Store(0)
	e.defragmented.Add(1)
	return &pb.DefragmentResponse{}, nil
}

// withDefragmenter runs f in a bubble. The member ash has the servers 0 to 2, and
// birch has 3.
func withDefragmenter(t *testing.T, f func(t *testing.T, etcds []*slowEtcd, within func(time.Duration) error, counts func() []int32)) {
	synctest.Test(t, func(t *testing.T) {
		var busy, dialing sync.Mutex
		var etcds []*slowEtcd
		var pipes []*bufconn.Listener
		for range 4 {
			e, pipe, g := &slowEtcd{busy: &busy}, bufconn.Listen(1<<16), grpc.NewServer()
			pb.RegisterMaintenanceServer(g, e)
			go func() { _ = g.Serve(pipe) }()
			defer g.Stop()
			etcds, pipes = append(etcds, e), append(pipes, pipe)
		}
		var all []survey.Cluster
		for _, m := range []struct {
			name string
			urls []string
		}{{"ash", []string{"http://0", "http://1", "http://2"}}, {"birch", []string{"http://3"}}} {
			cli, err := clientv3.New(clientv3.Config{Endpoints: m.urls, Logger: zap.NewNop(), DialOptions: []grpc.DialOption{
				grpc.WithContextDialer(func(ctx context.Context, addr string) (net.Conn, error) {
					dialing.Lock() // see https://go.dev/issue/78156
					defer dialing.Unlock()
					return pipes[addr[0]-'0'].DialContext(ctx)
				}),
			}})
			require.NoError(t, err)
			defer cli.Close()
			all = append(all, survey.Cluster{Member: m.name, Client: cli})
		}
		clusters := &connections{clusters: func() []survey.Cluster { return all }}
		defer clusters.close()
		d := newDefragmenter(clusters.current, syncutil.NewStopper(t.Context()), zap.NewNop())
		f(t, etcds, func(timeout time.Duration) error {
			ctx, cancel := context.WithTimeout(t.Context(), timeout)
			defer cancel()
			return d.defragment(ctx)
		}, func() (counts []int32) {
			for _, e := range etcds {
				counts = append(counts, e.defragmented.Load())
			}
			return counts
		})
	})
}

func TestDefragmentNamesTheServerThatItSkips(t *testing.T) {
	withDefragmenter(t, func(t *testing.T, etcds []*slowEtcd, within func(time.Duration) error, counts func() []int32) {
		etcds[1].hangs.Store(true)
		err := within(3*time.Minute + 2*time.Second)
		require.ErrorContains(t, err, "member ash: http://1: the server does not respond")
		require.Equal(t, codes.FailedPrecondition, status.Code(err), "clientv3 would repeat it all for Unavailable")
		require.Equal(t, []int32{1, 0, 1, 1}, counts())
	})
}

func TestDefragmentSparesTheLeaderAfterAFailure(t *testing.T) {
	withDefragmenter(t, func(t *testing.T, etcds []*slowEtcd, within func(time.Duration) error, counts func() []int32) {
		etcds[0].leads.Store(true)
		etcds[2].diskFull.Store(true)
		err := within(time.Hour)
		require.ErrorContains(t, err, "http://2: no space left on device; member ash: http://0: not tried")
		require.Equal(t, []int32{0, 1, 0, 1}, counts(), "birch has a quorum of its own")
	})
}

func TestDefragmentOutlastsItsCaller(t *testing.T) {
	withDefragmenter(t, func(t *testing.T, etcds []*slowEtcd, within func(time.Duration) error, counts func() []int32) {
		for range 10 {
			require.Equal(t, codes.DeadlineExceeded, status.Code(within(5*time.Second)))
		}
		time.Sleep(time.Hour)
		require.Equal(t, []int32{1, 1, 1, 1}, counts())
		require.NoError(t, within(5*time.Second), "a retry learns that it is done")

		require.Error(t, within(90*time.Second))
		etcds[0].free.Store(500) // a compaction, after the pass has been there
		require.NoError(t, within(time.Hour))
		require.Equal(t, []int32{3, 2, 2, 2}, counts())
	})
}
