package wire_test

import (
	"context"
	"crypto/rand"
	"net"
	"net/http"
	"net/http/httptest"
	"testing"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/encoding/gzip"
	"google.golang.org/grpc/status"

	"github.com/metaetcd/metaetcd/internal/cluster/wire"
	"github.com/metaetcd/metaetcd/internal/testutil/kvtest"
)

// echo returns the value of a put twice, so its response exceeds its request.
type echo struct{ pb.UnimplementedKVServer }

func (echo) Txn(_ context.Context, r *pb.TxnRequest) (*pb.TxnResponse, error) {
	value := r.Success[0].GetRequestPut().Value
	put := &pb.PutResponse{PrevKv: &mvccpb.KeyValue{Key: value, Value: value}}
	return &pb.TxnResponse{Responses: []*pb.ResponseOp{{Response: &pb.ResponseOp_ResponsePut{ResponsePut: put}}}}, nil
}

// The test covers gRPC's four size limits, with and without compression. A
// write counts as rejected only if the limit applies to requests.
func TestSizeLimitsWithCompression(t *testing.T) {
	const limit = 50
	zeros, random := make([]byte, 200<<10), make([]byte, 200<<10)
	_, _ = rand.Read(random)
	for name, c := range map[string]struct {
		client   grpc.CallOption
		server   grpc.ServerOption
		rejected bool
	}{
		"client sends":                  {grpc.MaxCallSendMsgSize(limit), grpc.EmptyServerOption{}, true},
		"server receives":               {grpc.EmptyCallOption{}, grpc.MaxRecvMsgSize(limit), true},
		"server receives, decompressed": {grpc.EmptyCallOption{}, grpc.MaxRecvMsgSize(10 << 10), true},
		"server sends":                  {grpc.EmptyCallOption{}, grpc.MaxSendMsgSize(limit), false},
		"client receives":               {grpc.MaxCallRecvMsgSize(limit), grpc.EmptyServerOption{}, false},
		"client receives, decompressed": {grpc.MaxCallRecvMsgSize(10 << 10), grpc.EmptyServerOption{}, false},
	} {
		t.Run(name, func(t *testing.T) {
			lis, err := net.Listen("tcp", "127.0.0.1:0")
			require.NoError(t, err)
			g := grpc.NewServer(c.server)
			pb.RegisterKVServer(g, echo{})
			go func() { _ = g.Serve(lis) }()
			defer g.Stop()
			kv := pb.NewKVClient((&server{addr: lis.Addr().String()}).dial(t, clientv3.Config{}).ActiveConnection())
			for _, compressor := range []string{"identity", gzip.Name} {
				for _, value := range [][]byte{zeros, random} {
					_, err := wire.Once(t.Context(), func(ctx context.Context, opts ...grpc.CallOption) (*pb.TxnResponse, error) {
						return kv.Txn(ctx, kvtest.PutTxn("k", value), append(opts, c.client, grpc.UseCompressor(compressor))...)
					})
					require.Equal(t, c.rejected, status.Code(err) == codes.ResourceExhausted, "%s: %v", compressor, err)
					require.Equal(t, !c.rejected, wire.IsResponseTooLarge(err), "%s: %v", compressor, err)
				}
			}
		})
	}
}

// Proxies and servers with an older gRPC use other error texts.
func TestSizeErrorsOfOtherServers(t *testing.T) {
	for message, want := range map[string]codes.Code{
		"grpc: received message after decompression larger than max (501 vs. 500)": codes.ResourceExhausted,
		"grpc: received message larger than max (501 vs. 500)":                     codes.ResourceExhausted,
		"request too large, the limit is 500 bytes":                                codes.ResourceExhausted,
		"grpc: received message after decompression larger than max 5000":          codes.Unknown, // the request is smaller
		"grpc: received message larger than max (700 vs. 500)":                     codes.Unknown, // not the request's size
		"quota of 500 used up": codes.Unknown,
	} {
		s := startServer(t)
		s.respond = always(status.Error(codes.ResourceExhausted, message))
		_, err := wire.KV(s.dial(t, clientv3.Config{})).Txn(t.Context(), kvtest.PutTxn("k", make([]byte, 1000)))
		require.Equal(t, want, status.Code(err), "%v", err)
	}
}

func TestHTTPProxyRejectsForSize(t *testing.T) {
	proxy := httptest.NewUnstartedServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		w.WriteHeader(http.StatusRequestEntityTooLarge)
	}))
	proxy.Config.Protocols = new(http.Protocols)
	proxy.Config.Protocols.SetUnencryptedHTTP2(true)
	proxy.Start()
	t.Cleanup(proxy.Close)
	_, err := wire.KV((&server{addr: proxy.Listener.Addr().String()}).dial(t, clientv3.Config{})).Txn(t.Context(), put)
	require.Equal(t, codes.ResourceExhausted, status.Code(err), "%v", err)
}
