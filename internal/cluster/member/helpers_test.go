package member

import (
	"context"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.uber.org/goleak"
	"go.uber.org/zap"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/syncutil"
	"github.com/metaetcd/metaetcd/internal/testutil/etcdfake"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

const timeout = 10 * time.Second

// open returns a member whose process stops with the test.
func open(t *testing.T, kv pb.KVClient, adjust ...func(*Config)) *Member {
	cfg := Config{
		Name: "a", KV: kv, Stopper: syncutil.NewStopper(t.Context()), Timeout: timeout, MaxTxnOps: 128, Logger: zap.NewNop(),
		Stopped: func() error { return nil }, OnRevision: func(int, int64) {}, OnRequest: func(int, string, error) {},
	}
	for _, a := range adjust {
		a(&cfg)
	}
	return New(cfg)
}

// newSeededServer returns a server with a member's records: epoch 3, fence 10,
// clock 12, nothing compacted.
func newSeededServer(t *testing.T) *etcdfake.Server {
	s := etcdfake.New(1)
	etcdfake.SeedMember(t, s, 3, 10, 12)
	return s
}

// fakeKV is a KV client backed by functions.
type fakeKV struct {
	pb.KVClient
	get func(ctx context.Context, req *pb.RangeRequest) (*pb.RangeResponse, error)
	txn func(ctx context.Context, req *pb.TxnRequest) (*pb.TxnResponse, error)
}

func (f fakeKV) Range(ctx context.Context, req *pb.RangeRequest, _ ...grpc.CallOption) (*pb.RangeResponse, error) {
	return f.get(ctx, req)
}

func (f fakeKV) Txn(ctx context.Context, req *pb.TxnRequest, _ ...grpc.CallOption) (*pb.TxnResponse, error) {
	return f.txn(ctx, req)
}

var errDown = status.Error(codes.Unavailable, "down")

func header(stamp int64) format.Header { return format.Header{Stamp: stamp, Create: stamp} }

func timeAfter(d time.Duration) <-chan time.Time { return time.NewTimer(d).C }
