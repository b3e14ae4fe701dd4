package crosstxn_test

import (
	"context"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/proto"

	"github.com/metaetcd/metaetcd/internal/etcdfake"
	"github.com/metaetcd/metaetcd/internal/fakemeta"
	"github.com/metaetcd/metaetcd/internal/manifest"
	"github.com/metaetcd/metaetcd/internal/request"
)

func putOf(key string) *pb.RequestOp { return request.Put(&pb.PutRequest{Key: []byte(key)}) }

// swaps reports whether a transaction across members finds a key at a revision.
func swaps(t *testing.T, w fakemeta.World, key string, rev int64, other string) bool {
	t.Helper()
	resp, err := w.Writes.Do(t.Context(), &pb.TxnRequest{
		Compare: []*pb.Compare{request.ModIs([]byte(key), rev)}, Success: []*pb.RequestOp{putOf(key), putOf(other)},
	})
	require.NoError(t, err)
	return resp.Succeeded
}

// The answer to a put may come when a transaction under locks has changed the key again, and the stream has shown both.
func TestALateAnswerIsNotTheLastWordOnAKey(t *testing.T) {
	for m := range 2 {
		fakemeta.Run(t, 2, func(t *testing.T, w fakemeta.World) {
			key, other := w.Key(m, 1), w.Key(1-m, 1)
			for range 100 { // until it holds the clock
				putAll(t, w.Engine, "", other)
				time.Sleep(10 * time.Millisecond)
			}
			var delayed atomic.Bool
			landed, first := make(chan struct{}), make(chan int64)
			w.Gates[m].Set(func(_ context.Context, req proto.Message, do func() (proto.Message, error)) (proto.Message, error) {
				resp, err := do()
				if etcdfake.Writes(req) && !delayed.Swap(true) {
					close(landed)
					time.Sleep(100 * time.Millisecond)
				}
				return resp, err
			})
			go func() { first <- putAll(t, w.Engine, "first", key) }()
			<-landed
			putAll(t, w.Engine, "second", key, other)
			outdated := <-first
			occupy(t, w, w.Engine)
			for range 100 { // until one guard does for all
				putAll(t, w.Engine, "", w.Key(0, 0), w.Key(1, 0))
			}
			require.False(t, swaps(t, w, key, outdated, other), "on member %d", m)
		})
	}
}

func TestAnEmptyRangeDoesNotDeleteItsFirstKey(t *testing.T) {
	fakemeta.Run(t, 2, func(t *testing.T, w fakemeta.World) {
		occupy(t, w, w.Engine)
		key, other := w.Key(1, 1), w.Key(0, 1)
		nothing := request.Delete(&pb.DeleteRangeRequest{Key: []byte(key), RangeEnd: []byte(key)})
		_, err := w.Writes.Do(t.Context(), &pb.TxnRequest{Success: []*pb.RequestOp{putOf(key), nothing, putOf(other)}})
		require.NoError(t, err)
		require.False(t, swaps(t, w, key, 0, other))
	})
}

// What a process has put before it held the clock is not read again, unless the stream shows that another one may have changed it.
func TestWhatWasPutBeforeTheHoldIsKnown(t *testing.T) {
	remove := func(key, end string) *pb.RequestOp {
		return request.Delete(&pb.DeleteRangeRequest{Key: []byte(key), RangeEnd: []byte(end)})
	}
	for name, tt := range map[string]struct {
		long   bool
		others func(key string) *pb.RequestOp
		known  bool
	}{
		"a put of another key": {others: func(key string) *pb.RequestOp { return putOf(key + "x") }, known: true},
		"a put":                {others: putOf},
		"a delete":             {others: func(key string) *pb.RequestOp { return remove(key, "") }},
		"a delete of a range":  {others: func(key string) *pb.RequestOp { return remove("k", key+"x") }},
		"a name that is cut":   {others: putOf, long: true},
	} {
		t.Run(name, func(t *testing.T) {
			fakemeta.Run(t, 2, func(t *testing.T, w fakemeta.World) {
				key := w.Key(1, 1) // not on the primary: nothing pins it
				if tt.long {
					key += strings.Repeat("x", manifest.MaxName)
				}
				mine := putAll(t, w.Engine, "mine", key)
				_, err := w.OpenApart(&fakemeta.Gate{}).Writes.Do(t.Context(), &pb.TxnRequest{Success: []*pb.RequestOp{tt.others(key)}})
				require.NoError(t, err)
				occupy(t, w, w.Engine)
				var read atomic.Bool
				w.Gates[1].Set(func(_ context.Context, req proto.Message, do func() (proto.Message, error)) (proto.Message, error) {
					if r, ok := req.(*pb.RangeRequest); ok && string(r.Key) == key {
						read.Store(true)
					}
					return do()
				})
				require.Equal(t, tt.known, swaps(t, w, key, mine, w.Key(0, 0)))
				require.Equal(t, !tt.known, read.Load())
			})
		})
	}
}
