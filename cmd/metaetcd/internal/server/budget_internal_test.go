package server

import (
	"context"
	"encoding/base64"
	"fmt"
	"math"
	"net"
	"net/http"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	"go.uber.org/zap"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/status"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"

	"github.com/metaetcd/metaetcd/internal/fair"
)

// listOf requests a list from fakeMember that has a value of n bytes.
func listOf(n int64) *pb.RangeRequest {
	return &pb.RangeRequest{Key: []byte("a"), RangeEnd: []byte("b"), Limit: n, KeysOnly: true}
}

// fakeMember returns a service that reads its lists from another server, and
// the number of lists that it has read completely.
func fakeMember(t *testing.T) (*stub, *atomic.Int64) {
	t.Helper()
	l, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)
	member := grpc.NewServer()
	(&stub{list: func(_ context.Context, r *pb.RangeRequest) (*pb.RangeResponse, error) {
		return &pb.RangeResponse{Kvs: []*mvccpb.KeyValue{{Value: make([]byte, r.Limit)}}}, nil
	}}).register(member)
	go func() { _ = member.Serve(l) }()
	t.Cleanup(member.Stop)
	conn, err := grpc.NewClient(l.Addr().String(), grpc.WithTransportCredentials(insecure.NewCredentials()), LimitedClient())
	require.NoError(t, err)
	t.Cleanup(func() { _ = conn.Close() })
	var read atomic.Int64
	return &stub{list: func(ctx context.Context, r *pb.RangeRequest) (*pb.RangeResponse, error) {
		resp, err := pb.NewKVClient(conn).Range(ctx, r, grpc.MaxCallRecvMsgSize(math.MaxInt32))
		if err == nil {
			read.Add(1)
		}
		return resp, err
	}}, &read
}

// A list that exceeds the budget works. While its client does not read it,
// another one waits unread, and small ones go on.
func TestLargeListsTakeTurns(t *testing.T) {
	const large, medium = 2 << 20, 300 << 10
	service, read := fakeMember(t)
	urls := start(t, service, plainAndTLS(t, fmt.Sprint("--max-inflight-response-bytes=", large))...).URLs()
	kv := pb.NewKVClient(dial(t, urls[0]))
	list := func(ctx context.Context, n int64) error {
		resp, err := kv.Range(ctx, listOf(n))
		if err == nil {
			require.Len(t, resp.Kvs[0].Value, int(n))
		}
		return err
	}
	// stall sends a request, and does not read its response until finish.
	overGRPC := func(url string, leave bool) func() (finish func()) {
		return func() func() {
			conn := dial(t, url)
			stream, err := conn.NewStream(bounded(t), &grpc.StreamDesc{}, pb.KV_Range_FullMethodName)
			require.NoError(t, err)
			require.NoError(t, stream.SendMsg(listOf(large)))
			_, err = stream.Header()
			require.NoError(t, err)
			if leave {
				return func() { require.NoError(t, conn.Close()) }
			}
			return func() { require.NoError(t, stream.RecvMsg(&pb.RangeResponse{})) }
		}
	}
	overJSON := func() func() {
		via := &http.Transport{TLSClientConfig: clientTLS(), ForceAttemptHTTP2: true, HTTP2: &http.HTTP2Config{MaxReceiveBufferPerStream: 1 << 16}}
		t.Cleanup(via.CloseIdleConnections)
		body := fmt.Sprintf(`{"range_end":%q,"keys_only":true,"limit":%d}`, base64.StdEncoding.EncodeToString([]byte("b")), large)
		resp, err := (&http.Client{Transport: via}).Post(urls[1]+"/v3/kv/range", "application/json", strings.NewReader(body))
		require.NoError(t, err)
		return func() { require.NoError(t, resp.Body.Close()) }
	}
	for i, stall := range []func() func(){overGRPC(urls[0], false), overGRPC(urls[0], true), overGRPC(urls[1], false), overGRPC(urls[1], true), overJSON} {
		finish := stall()
		require.NoError(t, list(bounded(t), medium), i)
		before := read.Load()
		ctx, cancel := context.WithTimeout(t.Context(), 100*time.Millisecond)
		require.Equal(t, codes.DeadlineExceeded, status.Code(list(ctx, large)), i)
		cancel()
		require.Equal(t, before, read.Load(), i)
		require.NoError(t, list(bounded(t), 100), i)
		finish()
		require.NoError(t, list(bounded(t), large), i)
	}
}

func TestOnlyReadsAreRepeated(t *testing.T) {
	read := &pb.RequestOp{Request: &pb.RequestOp_RequestRange{RequestRange: &pb.RangeRequest{}}}
	nested := func(op *pb.RequestOp) *pb.TxnRequest {
		return &pb.TxnRequest{Success: []*pb.RequestOp{read, {Request: &pb.RequestOp_RequestTxn{RequestTxn: &pb.TxnRequest{Failure: []*pb.RequestOp{op}}}}}}
	}
	require.True(t, isList(nested(read)))
	require.False(t, isList(nested(&pb.RequestOp{Request: &pb.RequestOp_RequestPut{RequestPut: &pb.PutRequest{}}})))
	require.False(t, isList(nested(&pb.RequestOp{Request: &pb.RequestOp_RequestDeleteRange{RequestDeleteRange: &pb.DeleteRangeRequest{}}})))
	require.False(t, isList(&pb.DeleteRangeRequest{RangeEnd: []byte("b")}))
}

func TestStalledClientIsDisconnectedOnlyIfOthersWait(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		b := newListBudget(100, 0, fakeLibrary{}, nil, zap.NewNop()).large
		raw, _ := net.Pipe()
		conn := newClientConn(t.Context(), raw)
		share := occupy(t, b.bytes, 75)
		go func() {
			b.awaitDelivery(conn.open, nil, conn, 75)
			share.Release()
		}()
		time.Sleep(10 * deliveryTimeout)
		require.NoError(t, conn.open.Err())
		_, err := b.take(bounded(t), fair.Flow{}, 75)
		require.NoError(t, err)
		require.Error(t, conn.open.Err())
	})
}
