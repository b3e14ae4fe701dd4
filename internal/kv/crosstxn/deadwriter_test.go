package crosstxn_test

import (
	"context"
	"fmt"
	"slices"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/proto"

	"github.com/metaetcd/metaetcd/internal/etcd/request"
	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/testutil/etcdfake"
	"github.com/metaetcd/metaetcd/internal/testutil/fakemeta"
	"github.com/metaetcd/metaetcd/internal/testutil/kvtest"
	"github.com/metaetcd/metaetcd/internal/testutil/tier"
)

// A writer dies after each request of a transaction in turn. An idle process
// clears its locks and decisions, so that either member can then fail without
// blocking the other.
func TestADeadWritersLeftoversAreClearedWithoutDemand(t *testing.T) {
	tier.Set(t, tier.CI)
	for name, tt := range map[string]struct {
		whole bool
		locks int // requests before the decision
	}{"slots": {locks: 1}, "whole members": {whole: true, locks: 2}} {
		for sent := 1; sent <= tt.locks+2; sent++ {
			for down := range 2 {
				t.Run(fmt.Sprintf("%s/after %d requests/member %d fails", name, sent, down), func(t *testing.T) {
					fakemeta.Run(t, 2, func(t *testing.T, w fakemeta.World) {
						gate := &fakemeta.Gate{}
						writer := w.OpenWithGate(gate)
						gate.Set(dieAfter(sent))
						req := kvtest.Txn(kvtest.Put(w.Key(0, 0), "last"), kvtest.Put(w.Key(1, 0), "last"))
						if tt.whole {
							req.Success = append(req.Success, request.Delete(&pb.DeleteRangeRequest{Key: []byte("x"), RangeEnd: []byte("z")}))
						}
						begin(t, writer, req)
						time.Sleep(50 * time.Millisecond)
						require.NotEmpty(t, leftovers(t, w))
						writer.Process.Close()

						time.Sleep(15 * time.Second)
						require.Empty(t, leftovers(t, w))

						w.Cluster.Members[down].SetDown(true)
						ctx, cancel := context.WithTimeout(t.Context(), 30*time.Second)
						defer cancel()
						fresh, err := w.TryOpen(ctx, nil)
						require.NoError(t, err)
						key := w.Key(1-down, 0)
						resp, err := fresh.Reads.Range(ctx, &pb.RangeRequest{Key: []byte(key)})
						require.NoError(t, err)
						require.Equal(t, sent > tt.locks, len(resp.Kvs) == 1, "it commits with its decision")
						writable(t, w.Engine, key)
					})
				})
			}
		}
	}
}

// dieAfter lets n requests write to members and drops all later ones. Each
// request takes a moment, so that the streams show it before the next one.
func dieAfter(n int) etcdfake.Interceptor {
	var sent atomic.Int64
	return func(_ context.Context, req proto.Message, do func() (proto.Message, error)) (proto.Message, error) {
		if sent.Load() >= int64(n) {
			return nil, etcdfake.ErrLost
		}
		if txn, _ := req.(*pb.TxnRequest); etcdfake.Writes(req) && slices.ContainsFunc(txn.GetCompare(), guardsMember) {
			time.Sleep(time.Millisecond)
			sent.Add(1)
		}
		return do()
	}
}

// guardsMember distinguishes requests to a member from requests to the
// coordinator.
func guardsMember(c *pb.Compare) bool {
	return slices.Contains([]format.KeyKind{format.KindFence, format.KindLock, format.KindSlot}, format.KindOf(c.Key))
}

// leftovers returns the keys of all locks and decisions.
func leftovers(t *testing.T, w fakemeta.World) (keys []string) {
	for _, m := range w.Cluster.Members {
		for _, key := range m.Keys() {
			switch format.KindOf([]byte(key)) {
			case format.KindLock, format.KindSlot:
				if _, held, _ := format.ParseHolder(m.Get(key)); held {
					keys = append(keys, key)
				}
			case format.KindTxn:
				d, err := format.ParseDecision(m.Get(key))
				require.NoError(t, err)
				if !d.Aborted {
					keys = append(keys, key)
				}
			}
		}
	}
	return keys
}
