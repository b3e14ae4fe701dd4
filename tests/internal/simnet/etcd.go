package simnet

import (
	"context"
	"fmt"
	"math"
	"reflect"
	"sync"
	"sync/atomic"
	"testing"
	"time"
	"unsafe"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/server/v3/embed"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3rpc"
	"go.etcd.io/etcd/server/v3/storage/wal"
	"google.golang.org/grpc"
	"google.golang.org/grpc/keepalive"
	"google.golang.org/grpc/test/bufconn"
	"google.golang.org/protobuf/proto"

	"github.com/metaetcd/metaetcd/internal/testutil/etcdfake"
)

// window is large enough that gRPC's flow control adds no round trips.
const window = 1 << 24

// RoundTrip is the usual distance to a server, and the unit of its disk's delays.
const RoundTrip = 2 * time.Millisecond

// SlowCommit is a little below the 7 s after which etcd gives up.
const SlowCommit = 5 * time.Second

// neverClosed is a channel of clientv3 that is never closed, and on which each watch
// stream waits. It is from outside the bubble, so that wait would stop simulated
// time. Main sets it to nil, which means the same.
//
//go:linkname neverClosed go.etcd.io/etcd/client/v3.valCtxCh
var neverClosed chan struct{}

// watchResyncPeriod is how long etcd's syncWatchersLoop pauses after an idle round. After a round
// that leaves work, the loop pauses for as long as the round took, and panics if that is no
// time. Main therefore makes the first pause last forever, and resyncWatchers does the work.
//
//go:linkname watchResyncPeriod go.etcd.io/etcd/server/v3/storage/mvcc.watchResyncPeriod
var watchResyncPeriod time.Duration

// syncWatchers sends past events to the watchers that lag, and returns how many still do.
//
//go:linkname syncWatchers go.etcd.io/etcd/server/v3/storage/mvcc.(*watchableStore).syncWatchers
func syncWatchers(store unsafe.Pointer) int

// resyncWatchers replaces etcd's syncWatchersLoop, and has its period.
func (e *Etcd) resyncWatchers() {
	store := reflect.ValueOf(e.Server.KV()).UnsafePointer()
	for {
		select {
		case <-time.After(100 * time.Millisecond):
			syncWatchers(store)
		case <-e.Server.StoppingNotify():
			return
		}
	}
}

// Main adapts etcd to simulated time, and runs the tests. Each suite's TestMain must call it.
func Main(m *testing.M) {
	neverClosed = nil
	watchResyncPeriod = math.MaxInt64
	wal.SegmentSizeBytes = 4 << 20 // Each server allocates two segments when it starts.
	m.Run()
}

// Etcd is a server that listens on pipes.
type Etcd struct {
	*embed.Etcd
	// CommitTrips is how many round trips its disk adds to each transaction that writes.
	CommitTrips atomic.Int64
	// ReadTrips is the same for linearizable reads, which wait for a write to the disk that has begun.
	ReadTrips atomic.Int64
	// Bandwidth is how many bytes its disk writes in a second, or 0 for any number.
	Bandwidth atomic.Int64
	// Endpoints stand for the servers of a cluster. All lead to this one.
	Endpoints [3]Endpoint
	// Requests counts the calls that clients have begun, whether or not they arrived.
	Requests atomic.Int64
	// Logins counts the logins that have arrived, and expiries the calls of ExpireTokens.
	Logins, expiries atomic.Int64
	// LosesLogin makes the next login time out, as if the leader had died with its proposal.
	LosesLogin atomic.Bool
	// RenewalDelay is how long the response to a keep-alive takes, as a time.Duration.
	RenewalDelay atomic.Int64
	// Renewals counts the keep-alives that have been served, for leases of at least a minute.
	Renewals atomic.Int64

	password password
	raft     raft

	mu       sync.Mutex
	diskFree time.Time // when the disk will have written its queue
	clients  []*restraint
}

// SetCommit makes commits take a time, and linearizable reads half of it.
func (e *Etcd) SetCommit(commit time.Duration) {
	e.CommitTrips.Store(int64(commit / RoundTrip))
	e.ReadTrips.Store(int64(commit / RoundTrip / 2))
}

// enqueue adds a write to the disk's queue, and returns how long it stays there.
func (e *Etcd) enqueue(txn *pb.TxnRequest) time.Duration {
	bandwidth := e.Bandwidth.Load()
	if bandwidth == 0 {
		return 0
	}
	e.mu.Lock()
	defer e.mu.Unlock()
	wait := max(time.Until(e.diskFree), 0) + time.Duration(proto.Size(txn))*time.Second/time.Duration(bandwidth)
	e.diskFree = time.Now().Add(wait)
	return wait
}

func (e *Etcd) awaitDisk(ctx context.Context, req any, _ *grpc.UnaryServerInfo, handle grpc.UnaryHandler) (any, error) {
	txn, isTxn := req.(*pb.TxnRequest)
	switch {
	case isTxn && etcdfake.Writes(txn):
		time.Sleep(e.enqueue(txn) + time.Duration(e.CommitTrips.Load())*RoundTrip)
		ctx = context.WithoutCancel(ctx) // What waits for the disk has been proposed, and will commit.
	case readsLinearizably(req):
		time.Sleep(time.Duration(e.ReadTrips.Load()) * RoundTrip)
	}
	return handle(ctx, req)
}

func isLinearizable(op *pb.RequestOp) bool { return !op.GetRequestRange().GetSerializable() }

// MemberName returns the name of the member with an index, such as m0.
func MemberName(i int) string { return fmt.Sprint("m", i) }

// StartEtcd starts a server, which ends with the test.
func StartEtcd(t *testing.T, name string) *Etcd {
	cfg := embed.NewConfig()
	cfg.Name, cfg.Dir, cfg.InitialClusterToken = name, t.TempDir(), name
	cfg.InitialCluster = cfg.InitialClusterFromName(name)
	cfg.ListenClientUrls, cfg.ListenPeerUrls = nil, nil // the advertised addresses are only names
	cfg.UnsafeNoFsync = true
	cfg.LogLevel = "panic" // only what ends the process
	started, err := embed.StartEtcd(cfg)
	require.NoError(t, err)
	<-started.Server.ReadyNotify()
	e := &Etcd{Etcd: started}
	t.Cleanup(e.Close)
	e.Server.GoAttach(e.resyncWatchers)
	for i := range e.Endpoints {
		at := &e.Endpoints[i]
		at.id = uint64(e.Server.MemberID()) + uint64(i)
		at.Pipe = bufconn.Listen(1 << 16)
		server := v3rpc.Server(e.Server, nil, e.awaitDisk, grpc.InitialWindowSize(window), grpc.InitialConnWindowSize(window),
			grpc.ChainUnaryInterceptor(at.signUnary, e.authenticate(at), e.replicate(at)),
			grpc.ChainStreamInterceptor(at.signStream, e.delayRenewals),
			grpc.KeepaliveEnforcementPolicy(keepalive.EnforcementPolicy{MinTime: cfg.GRPCKeepAliveMinTime}),
			grpc.WaitForHandlers(true)) // A handler that outlives etcd's backend can panic.
		go func() { _ = server.Serve(at.Pipe) }()
		t.Cleanup(server.Stop)
	}
	return e
}

// UseProxies makes the endpoints stand for proxies in front of one server, so that they all
// have its member ID. Call it before the first request.
func (e *Etcd) UseProxies() {
	for i := range e.Endpoints {
		e.Endpoints[i].id = uint64(e.Server.MemberID())
	}
}

// Endpoint signs its responses with a member ID of its own, as a server does.
type Endpoint struct {
	Link
	// Writes counts the requests that have arrived and that write keys or leases.
	Writes atomic.Int64

	id   uint64
	Pipe *bufconn.Listener
	cpu  cpu
}

func (at *Endpoint) sign(resp any) {
	if header := headerOf(resp); header != nil {
		header.MemberId = at.id
	}
}

// headerOf returns the header of a response, or nil.
func headerOf(resp any) *pb.ResponseHeader {
	if r, ok := resp.(interface{ GetHeader() *pb.ResponseHeader }); ok {
		return r.GetHeader()
	}
	return nil
}

func (at *Endpoint) signUnary(ctx context.Context, req any, _ *grpc.UnaryServerInfo, handle grpc.UnaryHandler) (any, error) {
	resp, err := handle(ctx, req)
	at.sign(resp)
	return resp, err
}

func (at *Endpoint) signStream(server any, stream grpc.ServerStream, _ *grpc.StreamServerInfo, handle grpc.StreamHandler) error {
	return handle(server, signedStream{stream, at})
}

func (e *Etcd) delayRenewals(server any, stream grpc.ServerStream, _ *grpc.StreamServerInfo, handle grpc.StreamHandler) error {
	return handle(server, delayedStream{stream, e})
}

type delayedStream struct {
	grpc.ServerStream
	e *Etcd
}

func (s delayedStream) SendMsg(resp any) error {
	if renewal, ok := resp.(*pb.LeaseKeepAliveResponse); ok && renewal.TTL >= 60 { // A process's own lease is shorter.
		s.e.Renewals.Add(1)
		time.Sleep(time.Duration(s.e.RenewalDelay.Load()))
	}
	return s.ServerStream.SendMsg(resp)
}

type signedStream struct {
	grpc.ServerStream
	at *Endpoint
}

func (s signedStream) SendMsg(resp any) error {
	s.at.sign(resp)
	return s.ServerStream.SendMsg(resp)
}
