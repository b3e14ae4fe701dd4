package wire

import (
	"context"
	"math"
	"slices"
	"sync/atomic"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	"github.com/metaetcd/metaetcd/internal/format"
)

const (
	// MaxScanValues is the most values of unknown size that a bulk reader may request
	// from a cluster at once. At etcd's default limit they take 96 MiB. A server holds
	// them twice while it encodes them, and its garbage collector doubles that.
	MaxScanValues = 64
	// maxLoadedValues is the same limit for values that a server loads but does not send, as
	// in a KeysOnly read.
	maxLoadedValues = 2 * MaxScanValues
)

// Scan marks the requests of one scan; see package scan. The zero value is ready to use.
//
// A page is usually late because it is large, and a copy would load another server. So
// pages are hedged only after someHang has found a hung server.
type Scan struct{ sawHungServer atomic.Pointer[time.Time] }

const (
	// A scan considers a server hung if a trivial read takes longer than hungAfter. It
	// remembers that finding for hungFor.
	hungAfter = time.Second
	hungFor   = time.Minute
)

func (s *Scan) suspectsServer() bool {
	at := s.sawHungServer.Load()
	return at != nil && time.Since(*at) < hungFor
}

// findsHungServer calls someHang, and remembers a server that it has found.
func (s *Scan) findsHungServer(ctx context.Context, cli *clientv3.Client, late proto.Message) bool {
	began := time.Now()
	if !someHang(ctx, cli, late, hungAfter) {
		return false
	}
	s.sawHungServer.Store(&began)
	return true
}

type scanPageKey struct{}

type scanPage struct {
	*Scan
	maxBytes int
}

// Page returns the context for reading a page. A response above maxBytes is dropped, and
// the read fails with ResourceExhausted. A page may have fewer keys than its limit,
// although More is set.
func (s *Scan) Page(ctx context.Context, maxBytes int) context.Context {
	return context.WithValue(ctx, scanPageKey{}, &scanPage{s, maxBytes})
}

// Unlimited returns the context for reading single keys in bulk. It only affects hedging.
func (s *Scan) Unlimited(ctx context.Context) context.Context { return s.Page(ctx, math.MaxInt32) }

// scanPageOf returns nil unless ctx comes from Scan.Page.
func scanPageOf(ctx context.Context) *scanPage {
	page, _ := ctx.Value(scanPageKey{}).(*scanPage)
	return page
}

// withPageLimit adds the limit of a scan's page to opts. The last option wins in gRPC.
func withPageLimit(ctx context.Context, opts []grpc.CallOption) []grpc.CallOption {
	if page := scanPageOf(ctx); page != nil {
		return append(slices.Clip(opts), grpc.MaxCallRecvMsgSize(page.maxBytes))
	}
	return opts
}

// Range implements pb.KVClient. It shortens a scan's page of user keys if a server might
// load their values: only etcd 3.7 and later serve KeysOnly from the index.
func (g oldServerGuard) Range(ctx context.Context, in *pb.RangeRequest, opts ...grpc.CallOption) (*pb.RangeResponse, error) {
	if in.Limit <= maxLoadedValues || scanPageOf(ctx) == nil || string(in.Key) < format.FirstUserKey {
		return g.KVClient.Range(ctx, in, opts...)
	}
	version, err := g.leastVersion(ctx)
	if err != nil {
		return nil, err
	}
	if version == nil || parseVersion(*version) == nil || olderThan(*version, "3.7.0") {
		in = proto.CloneOf(in)
		in.Limit = maxLoadedValues
	}
	return g.KVClient.Range(ctx, in, opts...)
}
