package wire_test

import (
	"context"
	"errors"
	"fmt"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/metaetcd/metaetcd/internal/etcd/wire"
	"github.com/metaetcd/metaetcd/internal/syncutil"
	"github.com/metaetcd/metaetcd/internal/testutil/etcdfake"
)

var errEnough = errors.New("enough")

// slowEvents delays each watch response with events, and so all that follow it.
type slowEvents struct {
	grpc.ClientStream
	delay time.Duration
}

func (s slowEvents) RecvMsg(m any) error {
	if err := s.ClientStream.RecvMsg(m); err != nil || len(m.(*pb.WatchResponse).Events) == 0 {
		return err
	}
	return status.FromContextError(syncutil.Pause(s.Context(), s.delay)).Err()
}

func dialSlowEvents(t *testing.T, delay time.Duration, via etcdfake.Interceptor) pb.WatchClient {
	t.Helper()
	s := etcdfake.New(1)
	cli, stop, err := s.Dial(via, grpc.WithChainStreamInterceptor(func(
		ctx context.Context, desc *grpc.StreamDesc, cc *grpc.ClientConn, method string, open grpc.Streamer, opts ...grpc.CallOption,
	) (grpc.ClientStream, error) {
		stream, err := open(ctx, desc, cc, method, opts...)
		return slowEvents{stream, delay}, err
	}))
	require.NoError(t, err)
	t.Cleanup(stop)
	etcdfake.Seed(t, s, "k", nil)
	return watchesOf(t, cli)
}

func untilAnEvent(evs []*mvccpb.Event) error {
	if len(evs) > 0 {
		return errEnough
	}
	return nil
}

func TestSilentStreamIsKeptWhileItsServerResponds(t *testing.T) {
	hung := func(ctx context.Context, _ proto.Message, _ func() (proto.Message, error)) (proto.Message, error) {
		<-ctx.Done()
		return nil, ctx.Err()
	}
	otherServer := func(context.Context, proto.Message, func() (proto.Message, error)) (proto.Message, error) {
		return &pb.RangeResponse{Header: &pb.ResponseHeader{MemberId: 12345}}, nil
	}
	for name, c := range map[string]struct {
		reads        etcdfake.Interceptor
		delay, after time.Duration
	}{
		"busy server":                {nil, 50 * time.Second, 50 * time.Second},
		"stuck stream":               {nil, time.Hour, time.Minute},
		"hung server":                {hung, time.Hour, 2 * time.Second},
		"only other servers respond": {otherServer, time.Hour, 2 * time.Second},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				watches, start := dialSlowEvents(t, c.delay, c.reads), time.Now()
				err := wire.Watch(t.Context(), watches, 2, true, untilAnEvent)
				require.Equal(t, c.after, time.Since(start))
				require.Equal(t, c.delay == c.after, errors.Is(err, errEnough), "%v", err)
				require.Equal(t, c.delay != c.after, wire.IsStreamBroken(err), "%v", err)
			})
		})
	}
}

// A server that is too slow even for probes gets twice the time on each new
// stream, so the work is not repeated forever.
func TestSilenceTimeoutDoubles(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		watches := dialSlowEvents(t, 20*time.Second, func(context.Context, proto.Message, func() (proto.Message, error)) (proto.Message, error) {
			return nil, errors.New("overloaded")
		})
		streams := 1
		for ; wire.IsStreamBroken(wire.Watch(t.Context(), watches, 2, true, untilAnEvent)); streams++ {
			require.Less(t, streams, 10)
		}
		require.Equal(t, 5, streams)
	})
}

// fragmenting has revisions 1 to 4. Revisions 2 and 3 fit only as fragments.
type fragmenting struct {
	pb.UnimplementedWatchServer
	requests chan string
}

func (s *fragmenting) Watch(stream pb.Watch_WatchServer) error {
	req, err := stream.Recv()
	if err != nil {
		return err
	}
	create := req.GetCreateRequest()
	s.requests <- fmt.Sprintf("from %d, fragments %t", create.StartRevision, create.Fragment)
	responses := []*pb.WatchResponse{{Created: true}}
	switch {
	case create.Fragment:
		responses = append(responses, response(true, 600, 2), response(false, 600, 3), &pb.WatchResponse{WatchId: clientv3.InvalidWatchID})
	case create.StartRevision == 1:
		responses = append(responses, response(false, 1, 1), response(false, 600, 2, 3))
	default:
		responses = append(responses, response(false, 1, 4))
	}
	for _, resp := range responses {
		if err := stream.Send(resp); err != nil {
			return err
		}
	}
	<-stream.Context().Done()
	return nil
}

func TestFragmentsAreUsedOnlyWhileResponsesDoNotFit(t *testing.T) {
	s := &fragmenting{requests: make(chan string, 10)}
	addr := serve(t, func(g *grpc.Server) { pb.RegisterWatchServer(g, s) })
	watches := watchesOf(t, (&server{addr: addr}).dial(t, clientv3.Config{}, grpc.WithChainStreamInterceptor(func(
		ctx context.Context, desc *grpc.StreamDesc, cc *grpc.ClientConn, method string, open grpc.Streamer, opts ...grpc.CallOption,
	) (grpc.ClientStream, error) {
		return open(ctx, desc, cc, method, append(opts, grpc.MaxCallRecvMsgSize(1000))...)
	})))
	var revs []int64
	err := wire.Watch(t.Context(), watches, 1, true, func(evs []*mvccpb.Event) error {
		for _, ev := range evs {
			revs = append(revs, ev.Kv.ModRevision)
		}
		if len(revs) >= 4 {
			return errEnough
		}
		return nil
	})
	require.Equal(t, errEnough, err)
	require.Equal(t, []int64{1, 2, 3, 4}, revs)
	for _, want := range []string{"from 1, fragments false", "from 2, fragments true", "from 4, fragments false"} {
		require.Equal(t, want, <-s.requests)
	}
}

func TestSlowScanIsNotMultiplied(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var scans atomic.Int32
		cli, stop, err := etcdfake.New(1).Dial(func(ctx context.Context, req proto.Message, do func() (proto.Message, error)) (proto.Message, error) {
			if len(req.(*pb.RangeRequest).RangeEnd) > 0 {
				scans.Add(1)
				_ = syncutil.Pause(ctx, 10*time.Second)
			}
			return do()
		})
		require.NoError(t, err)
		defer stop()
		cli.SetEndpoints("http://fake", "http://other")
		_, err = wire.KV(cli).Range(t.Context(), &pb.RangeRequest{Key: []byte("k"), RangeEnd: []byte("l")})
		require.NoError(t, err)
		require.EqualValues(t, 2, scans.Load())
	})
}

// An overloaded cluster is slow for all requests, and must not get its scans several times.
func TestOverloadDoesNotMultiplyScans(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var scans atomic.Int32
		cli, stop, err := etcdfake.New(1).Dial(func(ctx context.Context, req proto.Message, do func() (proto.Message, error)) (proto.Message, error) {
			if len(req.(*pb.RangeRequest).RangeEnd) > 0 {
				scans.Add(1)
			}
			if err := syncutil.Pause(ctx, 10*time.Second); err != nil {
				return nil, err
			}
			return do()
		})
		require.NoError(t, err)
		defer stop()
		cli.SetEndpoints("http://fake", "http://other")
		const lists = 40
		kv := wire.KV(cli)
		require.NoError(t, syncutil.FanOutAll(lists, func(int) error {
			_, err := kv.Range(t.Context(), &pb.RangeRequest{Key: []byte("k"), RangeEnd: []byte("l")})
			return err
		}))
		require.LessOrEqual(t, scans.Load(), int32(lists+lists/10))
	})
}

// Lists and the pages of scans take the same evidence of a hung server.
func TestLargeReadsAreHedgedOnlyIfAnotherServerIsFaster(t *testing.T) {
	silent := errors.New("no response")
	for name, c := range map[string]struct {
		pings  [2]error // the results of trivial reads, in turn
		hedged bool
	}{
		"one hangs":                   {[2]error{silent, nil}, true},
		"one is cut off":              {[2]error{rpctypes.ErrGRPCNoLeader, nil}, true},
		"one hangs, no permission":    {[2]error{silent, rpctypes.ErrGRPCPermissionDenied}, true},
		"all are slow":                {[2]error{silent, silent}, false},
		"one is a learner":            {[2]error{rpctypes.ErrGRPCNotSupportedForLearner, nil}, false},
		"all but a learner are slow":  {[2]error{rpctypes.ErrGRPCNotSupportedForLearner, silent}, false},
		"one is slow, one overloaded": {[2]error{silent, rpctypes.ErrGRPCRequestTooManyRequests}, false},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				var pings, copies atomic.Int32
				cli, stop, err := etcdfake.New(1).Dial(func(ctx context.Context, req proto.Message, do func() (proto.Message, error)) (proto.Message, error) {
					if len(req.(*pb.RangeRequest).RangeEnd) > 0 {
						copies.Add(1)
						_ = syncutil.Pause(ctx, 10*time.Second)
						return do()
					}
					result := c.pings[pings.Add(1)%2]
					if errors.Is(result, silent) {
						<-ctx.Done()
						return nil, ctx.Err()
					}
					return &pb.RangeResponse{}, result
				})
				require.NoError(t, err)
				defer stop()
				cli.SetEndpoints("http://fake", "http://other")
				send := func(ctx context.Context) int32 {
					_, err := wire.KV(cli).Range(ctx, &pb.RangeRequest{Key: []byte("k"), RangeEnd: []byte("l")})
					require.NoError(t, err)
					return copies.Swap(0)
				}
				require.Equal(t, c.hedged, send(t.Context()) > 2, "a list")
				require.Equal(t, c.hedged, send(new(wire.Scan).Unlimited(t.Context())) > 1, "a page")
			})
		})
	}
}

// Every third request reaches a server that hangs, so more scans are late than are hedged blindly.
func TestManyScansPassAHungServer(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var requests atomic.Int32
		cli, stop, err := etcdfake.New(1).Dial(func(ctx context.Context, _ proto.Message, do func() (proto.Message, error)) (proto.Message, error) {
			latency := 20 * time.Millisecond
			if requests.Add(1)%3 == 0 {
				latency = time.Hour
			}
			if err := syncutil.Pause(ctx, latency); err != nil {
				return nil, err
			}
			return do()
		})
		require.NoError(t, err)
		defer stop()
		cli.SetEndpoints("http://fake", "http://other", "http://third")
		kv, began := wire.KV(cli), time.Now()
		require.NoError(t, syncutil.FanOutAll(60, func(int) error {
			_, err := kv.Range(t.Context(), &pb.RangeRequest{Key: []byte("k"), RangeEnd: []byte("l")})
			return err
		}))
		require.Less(t, time.Since(began), time.Minute)
	})
}

// dialWithHungServer returns a cluster of three servers. Both blind attempts of each list of
// the key "unlucky" reach the one that hangs, and so does every third trivial read.
func dialWithHungServer(t *testing.T, roundTrip time.Duration) pb.KVClient {
	var pings, lists atomic.Int32
	cli, stop, err := etcdfake.New(1).Dial(func(ctx context.Context, req proto.Message, do func() (proto.Message, error)) (proto.Message, error) {
		latency := roundTrip
		switch string(req.(*pb.RangeRequest).Key) {
		case "usual":
		case "unlucky":
			if lists.Add(1)%3 != 0 {
				latency = time.Hour
			}
		default:
			if pings.Add(1)%3 == 0 {
				latency = time.Hour
			}
		}
		if err := syncutil.Pause(ctx, latency); err != nil {
			return nil, err
		}
		return do()
	})
	require.NoError(t, err)
	t.Cleanup(stop)
	cli.SetEndpoints("http://fake", "http://other", "http://third")
	return wire.KV(cli)
}

func timeList(t *testing.T, kv pb.KVClient, key string) time.Duration {
	began := time.Now()
	_, err := kv.Range(t.Context(), &pb.RangeRequest{Key: []byte(key), RangeEnd: []byte("z")})
	require.NoError(t, err)
	return time.Since(began)
}

func TestAScanPassesAHungServerOfADistantCluster(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		kv := dialWithHungServer(t, 400*time.Millisecond)
		require.Less(t, timeList(t, kv, "usual")+timeList(t, kv, "unlucky"), 10*time.Second)
	})
}

// The wait for evidence lasts for one hedge delay or more. If it counted as latency, each
// unlucky list would prolong the next one.
func TestEvidenceOfAHungServerDoesNotDelayLaterScans(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		kv := dialWithHungServer(t, 20*time.Millisecond)
		timeList(t, kv, "usual")
		first := timeList(t, kv, "unlucky")
		for range 10 {
			require.LessOrEqual(t, timeList(t, kv, "unlucky"), first)
		}
	})
}

func TestKeysThatDoNotFitComeInPages(t *testing.T) {
	s := etcdfake.New(1)
	s.KeepHistory()
	put := func(key string) {
		etcdfake.Seed(t, s, key, []byte("v"))
	}
	for i := range 200 {
		put(fmt.Sprintf("k%03d", i))
	}
	small, whole := wire.KV(dialTo(t, s, 1000)), wire.KV(dialTo(t, s, 1<<20))
	for _, r := range []*pb.RangeRequest{{}, {KeysOnly: true}, {Limit: 150}, {Limit: 200}, {Revision: 120}, {MinCreateRevision: 30}} {
		r.Key, r.RangeEnd = []byte("k"), []byte("l")
		want, err := whole.Range(t.Context(), r)
		require.NoError(t, err)
		got, err := small.Range(t.Context(), r)
		require.NoError(t, err)
		require.True(t, proto.Equal(want, got), "%v: %v", r, got)
	}

	// Keys that are written between the pages are not in the result.
	written := wire.KV(dialTo(t, s, 1000, func(_ context.Context, req proto.Message, do func() (proto.Message, error)) (proto.Message, error) {
		if r, ok := req.(*pb.RangeRequest); ok && string(r.Key) != "k" {
			put("kz")
		}
		return do()
	}))
	got, err := written.Range(t.Context(), &pb.RangeRequest{Key: []byte("k"), RangeEnd: []byte("l")})
	require.NoError(t, err)
	require.Len(t, got.Kvs, 200)
}
