package wire_test

import (
	"context"
	"crypto/rand"
	"net"
	"net/http"
	"net/http/httptest"
	"sync/atomic"
	"testing"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/encoding/gzip"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/metaetcd/metaetcd/internal/etcd/wire"
	"github.com/metaetcd/metaetcd/internal/testutil/kvtest"
)

// echo responds with the value of a put twice, so its response exceeds its
// request.
type echo struct {
	pb.UnimplementedKVServer
	applied atomic.Int32
}

func (e *echo) Txn(_ context.Context, r *pb.TxnRequest) (*pb.TxnResponse, error) {
	e.applied.Add(1)
	value := r.Success[0].GetRequestPut().Value
	put := &pb.PutResponse{PrevKv: &mvccpb.KeyValue{Key: value, Value: value}}
	return &pb.TxnResponse{Responses: []*pb.ResponseOp{{Response: &pb.ResponseOp_ResponsePut{ResponsePut: put}}}}, nil
}

// ports are the two ways in which etcd serves gRPC. With TLS it goes through
// net/http, which sends headers before every error.
var ports = map[string]func(*testing.T, *grpc.Server) (addr string){
	"plain": func(t *testing.T, g *grpc.Server) string {
		lis, err := net.Listen("tcp", "127.0.0.1:0")
		require.NoError(t, err)
		go func() { _ = g.Serve(lis) }()
		t.Cleanup(g.Stop)
		return lis.Addr().String()
	},
	"like TLS": func(t *testing.T, g *grpc.Server) string { return serveHTTP2(t, g) },
}

func serveHTTP2(t *testing.T, h http.Handler) (addr string) {
	s := httptest.NewUnstartedServer(h)
	s.Config.Protocols = new(http.Protocols)
	s.Config.Protocols.SetUnencryptedHTTP2(true)
	s.Start()
	t.Cleanup(s.Close)
	return s.Listener.Addr().String()
}

func sendOnce(t *testing.T, kv pb.KVClient, req *pb.TxnRequest, extra ...grpc.CallOption) error {
	_, err := wire.Once(t.Context(), func(ctx context.Context, opts ...grpc.CallOption) (*pb.TxnResponse, error) {
		return kv.Txn(ctx, req, append(opts, extra...)...)
	})
	return err
}

// The test covers gRPC's four size limits, with and without compression. A
// write counts as rejected only if the limit applies to requests.
func TestSizeLimitsWithCompression(t *testing.T) {
	const limit = 50
	zeros, random := make([]byte, 32<<10), make([]byte, 32<<10)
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
		for port, listen := range ports {
			t.Run(name+", "+port, func(t *testing.T) {
				g, etcd := grpc.NewServer(c.server), &echo{}
				pb.RegisterKVServer(g, etcd)
				kv := pb.NewKVClient((&server{addr: listen(t, g)}).dial(t, clientv3.Config{}).ActiveConnection())
				for _, compressor := range []string{"identity", gzip.Name} {
					for _, value := range [][]byte{zeros, random} {
						err := sendOnce(t, kv, kvtest.PutTxn("k", value), c.client, grpc.UseCompressor(compressor))
						require.Equal(t, c.rejected, status.Code(err) == codes.ResourceExhausted, "%s: %v", compressor, err)
						require.Equal(t, !c.rejected, wire.IsResponseTooLarge(err), "%s: %v", compressor, err)
						if applied := etcd.applied.Swap(0); c.rejected {
							require.Zero(t, applied)
						} else {
							require.EqualValues(t, 1, applied)
						}
					}
				}
			})
		}
	}
}

// The error for a response of exactly the request's size is the same as for the
// request.
func TestResponseAsLargeAsItsRequest(t *testing.T) {
	req := kvtest.PutTxn("", make([]byte, 1000))
	resp, err := new(echo).Txn(t.Context(), req)
	require.NoError(t, err)
	for put := req.Success[0].GetRequestPut(); proto.Size(req) < proto.Size(resp); {
		put.Key = append(put.Key, 'k')
	}
	require.Equal(t, proto.Size(resp), proto.Size(req))
	for port, listen := range ports {
		g, etcd := grpc.NewServer(), &echo{}
		pb.RegisterKVServer(g, etcd)
		kv := pb.NewKVClient((&server{addr: listen(t, g)}).dial(t, clientv3.Config{}).ActiveConnection())
		err := sendOnce(t, kv, req, grpc.MaxCallRecvMsgSize(100))
		require.True(t, wire.IsResponseTooLarge(err), "%s: %v", port, err)
		require.EqualValues(t, 1, etcd.applied.Load(), port)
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
	proxy := serveHTTP2(t, http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		w.WriteHeader(http.StatusRequestEntityTooLarge)
	}))
	_, err := wire.KV((&server{addr: proxy}).dial(t, clientv3.Config{})).Txn(t.Context(), put)
	require.Equal(t, codes.ResourceExhausted, status.Code(err), "%v", err)
}
