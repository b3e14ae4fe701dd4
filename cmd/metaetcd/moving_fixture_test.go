package main

import (
	"context"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/metaetcd/metaetcd"
	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/metaetcdtest"
)

// moving is a meta cluster whose moves can be held at any request. It begins with
// member-0, its home, and member-1. Its commands always name only these two.
type moving struct {
	cluster *metaetcdtest.Cluster
	spare   *metaetcdtest.Node
	leases  [2]clientv3.LeaseID
	gate    atomic.Pointer[gate]
}

// gate blocks the transactions that match until it is opened, and then fails them.
type gate struct {
	matches func(ops []*pb.RequestOp) bool
	reached func()
	opened  chan struct{}
}

func newMoving(t *testing.T) *moving {
	w := &moving{}
	w.cluster = metaetcdtest.New(t, 2, metaetcdtest.WithUnsafeNoFsync(), metaetcdtest.WithSharding(metaetcd.Sharding{Slots: 64}),
		metaetcdtest.WithClientConfig(func(cfg *clientv3.Config) {
			cfg.DialOptions = append(cfg.DialOptions, grpc.WithChainUnaryInterceptor(w.intercept))
		}))
	w.spare = w.cluster.Spare()
	w.process(t, func(cli *metaetcd.Client) {
		for i := range w.leases {
			l, err := cli.Grant(t.Context(), 1000)
			require.NoError(t, err)
			w.leases[i] = l.ID
		}
		for i := range 90 {
			_, err := cli.Put(t.Context(), fmt.Sprintf("/k/%d", i), "v", clientv3.WithLease([]clientv3.LeaseID{0, w.leases[0], w.leases[1]}[i%3]))
			require.NoError(t, err)
		}
	})
	return w
}

func (w *moving) intercept(ctx context.Context, method string, req, reply any, cc *grpc.ClientConn, invoke grpc.UnaryInvoker, opts ...grpc.CallOption) error {
	txn, _ := req.(*pb.TxnRequest)
	if g := w.gate.Load(); g != nil && g.matches(txn.GetSuccess()) {
		g.reached()
		<-g.opened
		return status.Error(codes.Unavailable, "held by the test")
	}
	return invoke(ctx, method, req, reply, cc, opts...)
}

// process calls f with a new process. None runs in between, because a process
// would stop at the damage that the tests cause.
func (w *moving) process(t *testing.T, f func(*metaetcd.Client)) {
	cli := w.cluster.Client(t)
	f(cli)
	require.NoError(t, cli.Close())
}

// hold runs a move until a transaction matches. cancel ends the move there, and
// returns once the meta cluster is writable.
func (w *moving) hold(t *testing.T, cli *metaetcd.Client, matches func([]*pb.RequestOp) bool, move func(context.Context) error) (cancel func()) {
	reached, done := make(chan struct{}), make(chan error, 1)
	g := &gate{matches, sync.OnceFunc(func() { close(reached) }), make(chan struct{})}
	w.gate.Store(g)
	ctx, stop := context.WithTimeout(t.Context(), time.Minute)
	open := sync.OnceFunc(func() {
		stop()
		w.gate.Store(nil)
		close(g.opened)
	})
	t.Cleanup(open)
	go func() { done <- move(ctx) }()
	select {
	case <-reached:
	case err := <-done:
		t.Fatalf("the move was not held: %v", err)
	}
	return func() {
		open()
		t.Logf("the canceled move has ended with: %v", <-done)
		ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
		defer cancel()
		if _, err := cli.Put(ctx, "/k/0", "again"); err != nil {
			t.Errorf("writing after the move was cancelled: %v", err)
		}
	}
}

// reshard returns a move in which the home member leaves, the spare joins, and
// member-1 both gives and receives keys.
func (w *moving) reshard(t *testing.T, cli *metaetcd.Client) func(context.Context) error {
	to := metaetcd.Layout{Members: []metaetcd.Member{{Name: "member-1"}, {Name: w.spare.Name(), Client: w.spare.Client(t)}}, Sharding: metaetcd.Sharding{Slots: 48}}
	return func(ctx context.Context) error { return cli.Reshard(ctx, to, metaetcd.Rebalance{}) }
}

// installs matches a request that passes a committed topology on to a member.
func installs(ops []*pb.RequestOp) bool {
	return len(ops) > 1 && string(ops[0].GetRequestPut().GetKey()) == format.KeyTopology && string(ops[1].GetRequestPut().GetKey()) == format.KeyFence
}

// commits matches the request that ends a freeze with a new topology.
func commits(ops []*pb.RequestOp) bool {
	return len(ops) == 1 && string(ops[0].GetRequestPut().GetKey()) == format.KeyTopology
}

// purges matches a request of the mover that deletes user keys.
func purges(ops []*pb.RequestOp) bool {
	return len(ops) > 1 && string(ops[len(ops)-1].GetRequestPut().GetKey()) == format.KeyMove &&
		slices.ContainsFunc(ops, deletesUserKey)
}

func deletesUserKey(op *pb.RequestOp) bool {
	return string(op.GetRequestDeleteRange().GetKey()) >= format.FirstUserKey ||
		slices.ContainsFunc(op.GetRequestTxn().GetSuccess(), deletesUserKey)
}

// with completes a command line with the members that the meta cluster began with.
func (w *moving) with(args ...string) []string { return slices.Concat(args, flagsOf(w.cluster)) }

// recorded returns the topology that member-1 has.
func (w *moving) recorded(t *testing.T) format.TopologyRecord {
	resp, err := w.cluster.Members[1].Client(t).Get(t.Context(), format.KeyTopology)
	require.NoError(t, err)
	recorded, err := format.ParseTopology(resp.Kvs[0].Value)
	require.NoError(t, err)
	return recorded
}
