package server

import (
	"context"
	"fmt"
	"net"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"go.uber.org/zap"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/peer"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	etcdrequest "github.com/metaetcd/metaetcd/internal/etcd/request"
	"github.com/metaetcd/metaetcd/internal/fair"
)

const anyPort = "--listen-client-urls=http://127.0.0.1:0"

// One connection sends puts to a hung member until the server refuses them.
func TestHungMemberLeavesRoomWithinOneClient(t *testing.T) {
	for name, c := range map[string]struct {
		flags []string
		size  int
	}{
		"requests":    {[]string{"--max-concurrent-requests=16", "--max-queued-requests=16"}, 1},
		"small bytes": {[]string{fmt.Sprint("--max-inflight-request-bytes=", 4*mib)}, window - 100},
		"large bytes": {[]string{fmt.Sprint("--max-inflight-request-bytes=", 4*mib)}, window + 100},
	} {
		t.Run(name, func(t *testing.T) {
			const puts = 100
			kv := pb.NewKVClient(dial(t, start(t, &stub{}, append(c.flags, anyPort)...).URLs()[0]))
			value, ended := make([]byte, c.size), make(chan error, puts)
			for range puts {
				go func() {
					_, err := kv.Put(t.Context(), &pb.PutRequest{Key: []byte(hungKey), Value: value})
					ended <- err
				}()
			}
			for range puts / 4 {
				require.ErrorIs(t, receive(t, ended), rpctypes.ErrGRPCRequestTooManyRequests)
			}
			_, err := kv.Put(bounded(t), &pb.PutRequest{Key: []byte("fine"), Value: value})
			require.NoError(t, err)
		})
	}
}

func TestLeakedStreamsLeaveRoomForOtherClients(t *testing.T) {
	url := start(t, &stub{}, anyPort, "--max-open-streams=16").URLs()[0]
	open := func(conn *grpc.ClientConn, user string) error {
		_, err := watch(metadata.AppendToOutgoingContext(t.Context(), rpctypes.TokenFieldNameGRPC, user), t, conn, "k")
		return err
	}
	first, second := dial(t, url), dial(t, url)
	for range 16 {
		require.NoError(t, open(first, "bob"))
	}
	require.ErrorIs(t, open(second, "bob"), rpctypes.ErrGRPCRequestTooManyRequests, "a user's connections share")
	require.NoError(t, open(first, "alice"))
	require.NoError(t, open(first, ""))
	require.NoError(t, open(second, ""))
}

func TestMembersOfHead(t *testing.T) {
	txn := &pb.TxnRequest{
		Compare: []*pb.Compare{etcdrequest.CreateIs([]byte("leader"), 7)},
		Success: []*pb.RequestOp{etcdrequest.Txn(etcdrequest.Only(etcdrequest.Set(hungKey, make([]byte, 1000))))},
	}
	encoded, err := proto.Marshal(txn)
	require.NoError(t, err)
	of := func(head []byte) fair.Members {
		return membersOfHead(fakeLibrary{}, txn.ProtoReflect().Descriptor(), head)
	}
	require.Equal(t, fair.MembersOf(0, 1), of(encoded[:100]))
	require.Equal(t, fair.MembersOf(0), of(encoded[:20]))
	read := etcdrequest.Get("k")
	read.GetRequestRange().Serializable = true
	encoded, err = proto.Marshal(etcdrequest.Only(read))
	require.NoError(t, err)
	require.Equal(t, fair.MembersOf(0)|fair.Serializable, of(encoded))
	require.Zero(t, of([]byte("\x0a\xff\xff\xff\xff\xff\xff\xff\xff\xff\x01\x1a\x09cut")))
}

// listRig runs lists through a budget, against members that take a second.
type listRig struct {
	*listBudget
	built, building, peak atomic.Int64 // responses of the members
	lists                 sync.WaitGroup
}

func newListRig(t *testing.T, total int64) *listRig {
	r := &listRig{listBudget: newListBudget(total, 0, fakeLibrary{}, &recipients{}, zap.NewNop())}
	t.Cleanup(r.lists.Wait)
	return r
}

func (r *listRig) list(ctx context.Context, key string, size int) error {
	member := func(ctx context.Context, _ string, _, reply any, _ *grpc.ClientConn, opts ...grpc.CallOption) error {
		if key == hungKey {
			<-ctx.Done()
			return ctx.Err()
		}
		r.built.Add(1)
		r.building.Add(1)
		defer r.building.Add(-1)
		time.Sleep(time.Second / 2)
		r.peak.Store(max(r.peak.Load(), r.building.Load()))
		time.Sleep(time.Second / 2)
		for _, opt := range opts {
			if limit := opt.(grpc.MaxRecvMsgSizeCallOption).MaxRecvMsgSize; size > limit {
				return status.Errorf(codes.ResourceExhausted, "grpc: received message larger than max (%d vs. %d)", size, limit)
			}
		}
		reply.(*pb.RangeResponse).Kvs = []*mvccpb.KeyValue{{Value: make([]byte, size)}}
		return nil
	}
	req := &pb.RangeRequest{Key: []byte(key), RangeEnd: fmt.Append(nil, "z", size), KeysOnly: true}
	_, err := r.unary(ctx, req, nil, func(ctx context.Context, req any) (any, error) {
		resp := &pb.RangeResponse{}
		return resp, limitRead(ctx, "", req, resp, nil, member)
	})
	return err
}

func (r *listRig) storm(t *testing.T, lists, ranges, size int) {
	for i := range lists {
		r.lists.Go(func() { assert.NoError(t, r.list(t.Context(), fmt.Sprint(i%ranges), size)) })
	}
	r.lists.Wait()
	require.Zero(t, r.large.bytes.Used()+r.small.bytes.Used())
}

func TestStormsOfLists(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := newListRig(t, 64*mib)
		r.storm(t, 60, 1, mib)
		require.LessOrEqual(t, r.peak.Load(), int64(maxEqualLists))
		require.LessOrEqual(t, r.built.Load(), int64(60+maxEqualLists), "one list learns the size for all")

		r = newListRig(t, 64*mib)
		r.storm(t, 60, 1, 100)
		require.Greater(t, r.peak.Load(), int64(50), "small lists do not take turns")

		r = newListRig(t, 512*mib)
		r.storm(t, 60, 60, mib)
		r.peak.Store(0)
		r.storm(t, 60, 60, mib)
		require.LessOrEqual(t, r.peak.Load(), int64(maxLargeReads), "their sizes are known")

		r = newListRig(t, mib)
		r.storm(t, 500, 500, 100)
		require.LessOrEqual(t, r.peak.Load(), int64(minSmallLists), "each might have been larger")
	})
}

func TestSmallListDoesNotWaitForLargeOnes(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := newListRig(t, 8*mib)
		occupy(t, r.large.bytes, 8*mib)
		require.NoError(t, r.list(bounded(t), "a", smallList-100))
		limit, _ := (&allowance{bytes: smallList, flow: fair.Flow{Members: fair.MembersOf(0, 1, 2)}}).limitOf(nil)
		require.EqualValues(t, smallList, limit, "one member may have all of it")
	})
}

func TestListsOfAHungMemberYieldTheBudget(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := newListRig(t, 8*mib)
		for i := range 200 {
			r.lists.Go(func() { _ = r.list(t.Context(), hungKey, i) })
		}
		synctest.Wait()
		require.Greater(t, r.large.bytes.Used(), int64(4*mib))
		require.NoError(t, r.list(bounded(t), "a", 8*mib))
	})
}

// rangeCall is a range stream whose request is for a key.
type rangeCall struct {
	streamOfClient
	key string
}

func (c rangeCall) RecvMsg(m any) error {
	m.(*pb.RangeRequest).Key = []byte(c.key)
	return nil
}

func TestRangeStreamsTakeTurns(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		limit := newRangeStreams(mib, fakeLibrary{})
		ctx, cancel := context.WithCancel(t.Context())
		run := func(key string) error {
			info := &grpc.StreamServerInfo{FullMethod: pb.KV_RangeStream_FullMethodName}
			return limit.stream(nil, rangeCall{streamOfClient{ctx: ctx}, key}, info, func(_ any, ss grpc.ServerStream) error {
				err := ss.RecvMsg(&pb.RangeRequest{})
				if key == hungKey {
					<-ctx.Done()
				}
				return err
			})
		}
		for range 100 {
			go func() { _ = run(hungKey) }()
		}
		synctest.Wait()
		require.Equal(t, 100-minRangeStreams*3/4, limit.running.Waiting())
		require.NoError(t, run("fine"))
		cancel()
		synctest.Wait()
		require.Zero(t, limit.running.Used())
	})
}

func (rangeCall) SendMsg(any) error { return nil } // but the client never gets it

func TestUnreadRangeStreamMakesRoom(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ranges := newRangeStreams(mib, fakeLibrary{})
		b := newStreamBudget(mib, ranges, fakeLibrary{}, &recipients{}, zap.NewNop())
		raw, _ := net.Pipe()
		conn := newClientConn(t.Context(), raw)
		call := rangeCall{streamOfClient{ctx: peer.NewContext(conn.open, &peer.Peer{LocalAddr: conn.LocalAddr()})}, "k"}
		info := &grpc.StreamServerInfo{FullMethod: pb.KV_RangeStream_FullMethodName}
		require.NoError(t, b.stream(nil, call, info, func(_ any, ss grpc.ServerStream) error {
			return ss.SendMsg(&mvccpb.KeyValue{Value: make([]byte, 2*smallMessage)})
		}))
		context.AfterFunc(conn.open, occupy(t, ranges.running, minRangeStreams).Release)
		_, err := ranges.running.Acquire(bounded(t), fair.Flow{}, 1)
		require.NoError(t, err)
	})
}

func TestOnlyDefaultsFollowTheMemory(t *testing.T) {
	o := parse(t, "--max-open-streams=200000")
	require.EqualValues(t, defaultLogBytes, o.FitTo(1<<40, zap.NewNop()))
	require.EqualValues(t, 512*mib, o.responseBudget)
	require.EqualValues(t, 32*mib, o.FitTo(256*mib, zap.NewNop()))
	require.Equal(t, []int64{32 * mib, 32 * mib}, []int64{o.requestBudget, o.responseBudget})
	require.Equal(t, []int{5000, 6553, 200_000}, []int{o.maxRequests, o.maxQueued, o.maxOpenStreams})
	o.FitTo(0, zap.NewNop())
	require.NoError(t, o.check())
}
