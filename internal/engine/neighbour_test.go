package engine_test

import (
	"context"
	"fmt"
	"slices"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	"github.com/metaetcd/metaetcd"
	"github.com/metaetcd/metaetcd/internal/bridge"
	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/syncutil"
	"github.com/metaetcd/metaetcd/internal/testutil/etcdfake"
)

// neighbours is a meta cluster with the keys below /quick/ on one member and
// those below /slow/ on another.
type neighbours struct {
	t       *testing.T
	servers [3]*etcdfake.Server // coordinator, quick and slow

	mu   sync.Mutex
	slow etcdfake.Interceptor // for the slow member's requests, or nil
}

func newNeighbours(t *testing.T) *neighbours {
	n := &neighbours{t: t}
	for i := range n.servers {
		n.servers[i] = etcdfake.New(uint64(i + 1))
		n.servers[i].SetVersion("3.7.0")
	}
	return n
}

func neighbourRules() []metaetcd.Rule {
	return []metaetcd.Rule{{Prefix: "/quick/", Members: []string{"quick"}}, {Prefix: "/slow/", Members: []string{"events"}}}
}

func (n *neighbours) intercept(via etcdfake.Interceptor) {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.slow = via
}

// slowDown delays every request to the slow member.
func (n *neighbours) slowDown(by time.Duration) {
	n.intercept(func(ctx context.Context, _ proto.Message, do func() (proto.Message, error)) (proto.Message, error) {
		if err := syncutil.Pause(ctx, by); err != nil {
			return nil, err
		}
		return do()
	})
}

func (n *neighbours) open() *metaetcd.Client {
	dial := func(s *etcdfake.Server, via etcdfake.Interceptor) *clientv3.Client {
		cli, stop, err := s.Dial(via)
		require.NoError(n.t, err)
		n.t.Cleanup(stop)
		return cli
	}
	slow := func(ctx context.Context, req proto.Message, do func() (proto.Message, error)) (proto.Message, error) {
		n.mu.Lock()
		via := n.slow
		n.mu.Unlock()
		if via == nil {
			return do()
		}
		return via(ctx, req, do)
	}
	c, err := metaetcd.New(n.t.Context(), metaetcd.Config{
		Coordinator: dial(n.servers[0], nil),
		Members: []metaetcd.Member{
			{Name: "quick", Client: dial(n.servers[1], nil)},
			{Name: "events", Client: dial(n.servers[2], slow)}, // the first by name, and so the home
		},
		Placement: neighbourRules(),
	})
	require.NoError(n.t, err)
	n.t.Cleanup(func() { _ = c.Close() })
	return c
}

// flood writes to the slow member until the test ends.
func (n *neighbours) flood(c *metaetcd.Client) {
	var writers sync.WaitGroup
	n.t.Cleanup(writers.Wait)
	for i := range 2 {
		writers.Go(func() {
			for ctx := n.t.Context(); syncutil.Pause(ctx, time.Duration(31+6*i)*time.Millisecond) == nil; {
				if _, err := c.Put(ctx, fmt.Sprint("/slow/", i), "v"); err != nil && ctx.Err() == nil {
					n.t.Error(err)
				}
			}
		})
	}
}

// watchRegistrar receives a client's Watch service. clientv3's watcher would keep
// a synctest bubble from ever being idle.
type watchRegistrar struct{ pb.WatchServer }

func (w *watchRegistrar) RegisterService(_ *grpc.ServiceDesc, service any) {
	if s, ok := service.(pb.WatchServer); ok {
		w.WatchServer = s
	}
}

// watch watches a key on a stream of its own.
func watch(ctx context.Context, t *testing.T, c *metaetcd.Client, key string) pb.Watch_WatchClient {
	var service watchRegistrar
	c.Register(&service)
	stream, err := bridge.WatchClient(service.WatchServer).Watch(ctx)
	require.NoError(t, err)
	create := &pb.WatchRequest_CreateRequest{CreateRequest: &pb.WatchCreateRequest{Key: []byte(key)}}
	require.NoError(t, stream.Send(&pb.WatchRequest{RequestUnion: create}))
	require.NoError(t, second(stream.Recv()))
	return stream
}

// The time is that of the synctest bubble, in which only waiting takes any.
func TestSlowMemberSlowsOnlyItsOwnKeys(t *testing.T) {
	const slowBy, limit = 200 * time.Millisecond, 25 * time.Millisecond
	for _, name := range []string{"two writers", "held clock", "after a move"} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				n := newNeighbours(t)
				ctx, cancel := context.WithTimeout(t.Context(), 10*time.Second)
				defer cancel()
				writer, reader := n.open(), n.open()
				events := watch(ctx, t, reader, "/quick/watched")
				watch(ctx, t, reader, "/slow/0")
				if name == "after a move" {
					require.NoError(t, writer.Reshard(ctx, metaetcd.Layout{
						Members:   []metaetcd.Member{{Name: "quick"}, {Name: "events"}},
						Placement: append(neighbourRules(), metaetcd.Rule{Prefix: "/more/"}),
					}, metaetcd.Rebalance{}))
				}
				n.flood(writer)
				if name != "held clock" {
					n.flood(reader)
				}
				time.Sleep(time.Second) // A single writer acquires the clock.
				n.slowDown(slowBy)

				quickly := func(what string, request func() error) {
					t.Helper()
					time.Sleep(13 * time.Millisecond)
					began := time.Now()
					require.NoError(t, request(), what)
					require.Less(t, time.Since(began), limit, what)
				}
				for range 6 {
					for _, c := range []*metaetcd.Client{writer, reader} {
						quickly("get", func() error { return second(c.Get(ctx, "/quick/watched")) })
						quickly("list", func() error { return second(c.Get(ctx, "/quick/", clientv3.WithPrefix())) })
					}
					quickly("write to event", func() error {
						put, err := writer.Put(ctx, "/quick/watched", "v")
						require.NoError(t, err)
						resp, err := events.Recv()
						require.NoError(t, err)
						require.Equal(t, put.Header.Revision, resp.Events[0].Kv.ModRevision)
						return err
					})
					quickly("failed swap", func() error {
						stale := clientv3.Compare(clientv3.ModRevision("/quick/watched"), "=", 1)
						return second(writer.Txn(ctx).If(stale).Then(clientv3.OpDelete("/quick/watched")).Commit())
					})
					quickly("grant and put", func() error {
						lease, err := writer.Grant(ctx, 600)
						require.NoError(t, err)
						return second(writer.Put(ctx, "/quick/leased", "v", clientv3.WithLease(lease.ID)))
					})
					quickly("progress", func() error {
						request := &pb.WatchRequest_ProgressRequest{ProgressRequest: &pb.WatchProgressRequest{}}
						require.NoError(t, events.Send(&pb.WatchRequest{RequestUnion: request}))
						resp, err := events.Recv()
						require.Empty(t, resp.GetEvents())
						return err
					})
				}
			})
		})
	}
}

func second[T any](_ T, err error) error { return err }

// A grant does not wait for a slow member, whose record can therefore arrive
// after the lease was revoked. No key may be attached under it.
func TestLateRecordDoesNotReviveALease(t *testing.T) {
	for name, ops := range map[string][]string{"one member": {"/slow/k"}, "two members": {"/slow/k", "/slow/l", "/quick/k"}} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				n, ctx := newNeighbours(t), t.Context()
				granter, other := n.open(), n.open()
				arrive := make(chan struct{})
				n.intercept(func(_ context.Context, req proto.Message, do func() (proto.Message, error)) (proto.Message, error) {
					if txn, ok := req.(*pb.TxnRequest); ok && putsLeaseRecord(txn) {
						<-arrive
					}
					return do()
				})
				lease, err := granter.Grant(ctx, 600)
				require.NoError(t, err)
				n.intercept(nil)
				require.NoError(t, second(other.Revoke(ctx, lease.ID)))
				close(arrive)
				synctest.Wait()
				require.NotNil(t, n.servers[2].Get(string(format.LeaseKey(int64(lease.ID)))))

				puts := []clientv3.Op{clientv3.OpPut(ops[0], "v", clientv3.WithLease(lease.ID))}
				for _, key := range ops[1:] {
					puts = append(puts, clientv3.OpPut(key, "v"))
				}
				require.ErrorIs(t, second(other.Txn(ctx).Then(puts...).Commit()), rpctypes.ErrLeaseNotFound)
			})
		})
	}
}

func putsLeaseRecord(txn *pb.TxnRequest) bool {
	return slices.ContainsFunc(txn.GetSuccess(), func(op *pb.RequestOp) bool {
		put := op.GetRequestPut()
		return put != nil && format.KindOf(put.Key) == format.KindLease || putsLeaseRecord(op.GetRequestTxn())
	})
}
