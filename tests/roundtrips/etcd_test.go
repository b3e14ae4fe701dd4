package roundtrips

import (
	"context"
	"math/rand/v2"
	"net"
	"slices"
	"sync/atomic"
	"testing"
	"time"
	_ "unsafe" // for go:linkname

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/server/v3/embed"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3rpc"
	"go.uber.org/zap"
	"google.golang.org/grpc"
	"google.golang.org/grpc/test/bufconn"

	"github.com/metaetcd/metaetcd/internal/testutil/etcdfake"
)

// window is large enough that gRPC's flow control adds no round trips.
const window = 1 << 24

const roundTrip = 2 * time.Millisecond

// neverClosed is a channel of clientv3 that is never closed, and on which each watch
// stream waits. It is from outside the bubble, so that wait would stop simulated
// time. TestMain sets it to nil, which means the same.
//
//go:linkname neverClosed go.etcd.io/etcd/client/v3.valCtxCh
var neverClosed chan struct{}

func TestMain(m *testing.M) {
	neverClosed = nil
	m.Run()
}

// etcd is a server that listens on a pipe.
type etcd struct {
	*embed.Etcd
	pipe *bufconn.Listener
	// commitTrips is how many round trips its disk adds to each transaction that writes.
	commitTrips atomic.Int64
	// readTrips is the same for linearizable reads, which wait for a write to the disk that has begun.
	readTrips atomic.Int64
}

func (e *etcd) awaitDisk(ctx context.Context, req any, _ *grpc.UnaryServerInfo, handle grpc.UnaryHandler) (any, error) {
	txn, isTxn := req.(*pb.TxnRequest)
	read, isRange := req.(*pb.RangeRequest)
	switch {
	case isTxn && etcdfake.Writes(txn):
		time.Sleep(time.Duration(e.commitTrips.Load()) * roundTrip)
		ctx = context.WithoutCancel(ctx) // What waits for the disk has been proposed, and will commit.
	case isTxn && slices.ContainsFunc(slices.Concat(txn.Success, txn.Failure), isLinearizable), isRange && !read.Serializable:
		time.Sleep(time.Duration(e.readTrips.Load()) * roundTrip)
	}
	return handle(ctx, req)
}

func isLinearizable(op *pb.RequestOp) bool { return !op.GetRequestRange().GetSerializable() }

func startEtcd(t *testing.T, name string) *etcd {
	cfg := embed.NewConfig()
	cfg.Name, cfg.Dir, cfg.InitialClusterToken = name, t.TempDir(), name
	cfg.InitialCluster = cfg.InitialClusterFromName(name)
	cfg.ListenClientUrls, cfg.ListenPeerUrls = nil, nil // the advertised addresses are only names
	cfg.UnsafeNoFsync = true
	cfg.LogLevel = "panic" // only what ends the process
	started, err := embed.StartEtcd(cfg)
	require.NoError(t, err)
	<-started.Server.ReadyNotify()
	e := &etcd{Etcd: started, pipe: bufconn.Listen(1 << 16)}
	server := v3rpc.Server(e.Server, nil, e.awaitDisk, grpc.InitialWindowSize(window), grpc.InitialConnWindowSize(window))
	go func() { _ = server.Serve(e.pipe) }()
	t.Cleanup(func() {
		server.Stop()
		e.Close()
	})
	return e
}

// carry copies bytes in order, each after half a round trip, give or take 2 %.
func carry(to, from net.Conn, roundTrip time.Duration, random *rand.Rand) {
	type packet struct {
		due  time.Time
		data []byte
	}
	wire := make(chan packet, 1024)
	go func() {
		defer func() { _ = to.Close() }()
		for p := range wire {
			time.Sleep(time.Until(p.due))
			_, _ = to.Write(p.data)
		}
	}()
	defer close(wire)
	var sent, due time.Time
	for buf := make([]byte, 1<<16); ; {
		n, err := from.Read(buf)
		if err != nil {
			return
		}
		if now := time.Now(); now.After(sent) {
			sent, due = now, now.Add(roundTrip*49/100+time.Duration(random.Int64N(int64(roundTrip/50))))
		}
		wire <- packet{due, slices.Clone(buf[:n])}
	}
}

// addressedConn gives each pipe a local address of its own, as a socket has.
type addressedConn struct {
	net.Conn
	local net.Addr
}

func (c addressedConn) LocalAddr() net.Addr { return c.local }

func (e *etcd) dial(t *testing.T, roundTrip time.Duration, random *rand.Rand) *clientv3.Client {
	dial := func(ctx context.Context, _ string) (net.Conn, error) {
		server, err := e.pipe.DialContext(ctx)
		if err != nil {
			return nil, err
		}
		near, far := net.Pipe()
		go carry(server, far, roundTrip, random)
		go carry(far, server, roundTrip, random)
		return addressedConn{near, &net.TCPAddr{}}, nil
	}
	cli, err := clientv3.New(clientv3.Config{
		Endpoints: []string{"http://" + e.Config().Name + ".invalid"}, Logger: zap.NewNop(),
		DialOptions: []grpc.DialOption{
			grpc.WithContextDialer(dial), grpc.WithInitialWindowSize(window), grpc.WithInitialConnWindowSize(window),
		},
	})
	require.NoError(t, err)
	t.Cleanup(func() { cli.Close() })
	return cli
}
