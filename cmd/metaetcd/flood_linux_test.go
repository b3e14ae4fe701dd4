package main

import (
	"context"
	"crypto/tls"
	"fmt"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.uber.org/zap"
	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc"
	"google.golang.org/grpc/encoding"
	"google.golang.org/grpc/mem"
	"google.golang.org/protobuf/proto"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"go.etcd.io/etcd/client/pkg/v3/transport"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/metaetcd/metaetcd/internal/testutil/asproxy"
	"github.com/metaetcd/metaetcd/internal/testutil/tier"
	"github.com/metaetcd/metaetcd/metaetcdtest"
)

const (
	memoryCap  = 1 << 30
	largeValue = 14 << 20 / 10
)

// flooded runs flood against a server in its own process, with TLS. The server
// must stay below memoryCap, and keep the lease of another client alive.
func flooded(t *testing.T, flood func(ctx context.Context, connect func() *clientv3.Client), flags ...string) {
	ctx, cancel := context.WithTimeout(t.Context(), 2*waitTimeout)
	defer cancel()
	cert, err := transport.SelfCert(zap.NewNop(), t.TempDir(), []string{"127.0.0.1:0"}, 1)
	require.NoError(t, err)
	flags = append(flags, "--listen-client-urls=https://127.0.0.1:0", "--cert-file="+cert.CertFile, "--key-file="+cert.KeyFile)
	url, peak := startChild(ctx, t, append(flagsOf(metaetcdtest.New(t, 2, metaetcdtest.WithUnsafeNoFsync())), flags...))
	secure := &tls.Config{InsecureSkipVerify: true}
	connect := func() *clientv3.Client {
		cli, err := clientv3.New(clientv3.Config{
			Endpoints: []string{url}, TLS: secure, Logger: zap.NewNop(),
			DialOptions: []grpc.DialOption{grpc.WithTransportCredentials(asproxy.TLS(secure)), grpc.WithStaticStreamWindowSize(1 << 16)},
		})
		require.NoError(t, err)
		t.Cleanup(func() { _ = cli.Close() })
		return cli
	}
	healthy := connect()
	lease, err := healthy.Grant(ctx, 10)
	require.NoError(t, err)
	_, err = healthy.KeepAlive(ctx, lease.ID)
	require.NoError(t, err)

	begin := time.Now()
	flood(ctx, connect)
	t.Logf("peak: %d MiB, in %s", peak()>>20, time.Since(begin).Round(time.Second))
	require.Less(t, peak(), memoryCap)
	_, err = healthy.KeepAliveOnce(ctx, lease.ID)
	require.NoError(t, err)
}

// sharedValue appends one encoded value to every put, to spare the test's memory.
type sharedValue struct {
	encoding.CodecV2
	value mem.SliceBuffer
}

func (s sharedValue) Marshal(v any) (mem.BufferSlice, error) {
	data, err := s.CodecV2.Marshal(v)
	return append(data, s.value), err
}

func TestFloodOfLargePuts(t *testing.T) {
	tier.Set(t, tier.Long)
	value, err := proto.Marshal(&pb.PutRequest{Value: make([]byte, largeValue)})
	require.NoError(t, err)
	codec := grpc.ForceCodecV2(sharedValue{encoding.GetCodecV2("proto"), value})
	for budget, accepted := range map[int]int64{1 << 30: 1000, 32 << 20: 100} {
		t.Run(fmt.Sprint(budget>>20, "MiB"), func(t *testing.T) {
			flooded(t, func(ctx context.Context, connect func() *clientv3.Client) {
				var puts errgroup.Group
				var done atomic.Int64
				for c := range 20 {
					kv := pb.NewKVClient(connect().ActiveConnection())
					for i := range 50 {
						puts.Go(func() error {
							_, err := kv.Put(ctx, &pb.PutRequest{Key: fmt.Append(nil, c, i)}, codec, grpc.WaitForReady(true))
							if err == nil {
								done.Add(1)
							} else if rpctypes.Error(err) != rpctypes.ErrTooManyRequests { //nolint:errorlint // as users compare it
								return err
							}
							return nil
						})
					}
				}
				require.NoError(t, puts.Wait())
				t.Logf("%d puts accepted", done.Load())
				require.GreaterOrEqual(t, done.Load(), accepted)
			}, fmt.Sprint("--max-inflight-request-bytes=", budget))
		})
	}
}

// The streams stall one after the other, so that they share few events.
func TestFloodOfStalledWatches(t *testing.T) {
	tier.Set(t, tier.Long)
	for size, putsPerStream := range map[int]int{largeValue: 1, 100 << 10: 8} {
		t.Run(fmt.Sprint(size>>10, "KiB"), func(t *testing.T) {
			flooded(t, func(ctx context.Context, connect func() *clientv3.Client) {
				const streams = 320
				cli, value := connect(), strings.Repeat("x", size)
				events := cli.Watch(ctx, "/", clientv3.WithPrefix(), clientv3.WithCreatedNotify())
				<-events
				var slowest time.Duration
				for i := range streams {
					stream, err := pb.NewWatchClient(connect().ActiveConnection()).Watch(ctx, grpc.WaitForReady(true))
					require.NoError(t, err)
					require.NoError(t, stream.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{
						CreateRequest: &pb.WatchCreateRequest{Key: []byte("/"), RangeEnd: []byte("0")},
					}}))
					_, err = stream.Recv()
					require.NoError(t, err)
					for j := range putsPerStream {
						put, err := cli.Put(ctx, fmt.Sprint("/", i, j), value)
						require.NoError(t, err)
						written, got := time.Now(), <-events
						require.Len(t, got.Events, 1, got.Err())
						require.Equal(t, put.Header.Revision, got.Events[0].Kv.ModRevision)
						slowest = max(slowest, time.Since(written))
					}
				}
				t.Logf("slowest event of the healthy watch: %s", slowest.Round(time.Millisecond))
			})
		})
	}
}
