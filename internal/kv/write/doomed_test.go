package write_test

import (
	"context"
	"fmt"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/proto"

	"github.com/metaetcd/metaetcd/internal/engine"
	"github.com/metaetcd/metaetcd/internal/etcd/request"
	"github.com/metaetcd/metaetcd/internal/log/feed"
	"github.com/metaetcd/metaetcd/internal/testutil/etcdfake"
	"github.com/metaetcd/metaetcd/internal/testutil/kvtest"
)

// swapBehind starts a swap across members while a rival holds the key's lock to put "rival". It
// returns how often the swap asks for that lock once the rival has gone on.
func (w *world) swapBehind(rival *engine.Engine, key string, unchanged *pb.Compare, succeeds bool) int64 {
	var lockRequests atomic.Int64
	locked, proceed := make(chan struct{}), make(chan struct{})
	pause := sync.OnceFunc(func() { close(locked) })
	for _, gate := range w.Gates {
		gate.Set(func(_ context.Context, req proto.Message, do func() (proto.Message, error)) (proto.Message, error) {
			if etcdfake.Writes(req) && mentions(req, "rival") {
				pause()
				<-proceed
			}
			if locks(req) && mentions(req, key) {
				lockRequests.Add(1)
			}
			defer time.Sleep(time.Millisecond) // The stream is quicker than the response.
			return do()
		})
	}
	var calls sync.WaitGroup
	calls.Go(func() {
		_, err := rival.Writes.Do(w.t.Context(), kvtest.Txn(kvtest.Put(key, "rival"), kvtest.Put(w.Key(0, 1), "v")))
		assert.NoError(w.t, err)
	})
	<-locked
	calls.Go(func() {
		swap := kvtest.Txn(kvtest.Put(key, "new"), kvtest.Put(w.Key(0, 2), "v"))
		swap.Compare = []*pb.Compare{unchanged}
		resp, err := w.Writes.Do(w.t.Context(), swap)
		assert.NoError(w.t, err)
		assert.Equal(w.t, succeeds, resp.GetSucceeded())
	})
	time.Sleep(feed.MinLockTTL / 2) // in simulated time, until the swap waits for the lock
	synctest.Wait()
	lockRequests.Store(0)
	close(proceed)
	calls.Wait()
	return lockRequests.Load()
}

func TestASwapThatLosesWhileItWaitsForALatchTakesNoLocks(t *testing.T) {
	forEachSwap(t, func(t *testing.T, w *world, key string, unchanged *pb.Compare) {
		require.Zero(t, w.swapBehind(w.Engine, key, unchanged, false))
	})
}

func TestASwapThatLosesWhileItWaitsForALockTakesNoLocks(t *testing.T) {
	forEachSwap(t, func(t *testing.T, w *world, key string, unchanged *pb.Compare) {
		require.Zero(t, w.swapBehind(w.Open(), key, unchanged, false))
	})
}

// The rival puts the value that the swap compares, so the guess that the swap has lost is wrong.
func TestASwapThatOnlySeemsToHaveLostTakesItsLockOnce(t *testing.T) {
	for _, sameProcess := range []bool{true, false} {
		run(t, func(t *testing.T, w *world) {
			key, rival := w.Key(1, 0), w.Engine
			if !sameProcess {
				rival = w.Open()
			}
			w.Put(key, "old")
			require.EqualValues(t, 1, w.swapBehind(rival, key, valueIs(key, "rival"), true))
		})
	}
}

// countSnapshots makes each request take a millisecond, and counts the reads of a key at a revision.
func (w *world) countSnapshots(key string) *atomic.Int64 {
	var reads atomic.Int64
	for _, gate := range w.Gates {
		gate.Set(func(_ context.Context, req proto.Message, do func() (proto.Message, error)) (proto.Message, error) {
			ops := []*pb.RequestOp{}
			switch req := req.(type) {
			case *pb.RangeRequest:
				ops = append(ops, request.Range(req))
			case *pb.TxnRequest:
				ops = req.Success
			}
			for _, op := range ops {
				if read := op.GetRequestRange(); read.GetRevision() > 0 && string(read.Key) == key {
					reads.Add(1)
				}
			}
			time.Sleep(time.Millisecond)
			return do()
		})
	}
	return &reads
}

// A caller gets its response before the parts of its transaction are applied.
func TestASwapDoesNotLoseToItsCallersLastWrite(t *testing.T) {
	forEachSwap(t, func(t *testing.T, w *world, key string, unchanged *pb.Compare) {
		snapshots := w.countSnapshots(key)
		for round := range int64(5) {
			value := fmt.Sprint(round)
			swap := kvtest.Txn(kvtest.Put(key, value), kvtest.Put(w.Key(0, 1), "v"))
			swap.Compare = []*pb.Compare{unchanged}
			resp, err := w.Writes.Do(t.Context(), swap)
			require.NoError(t, err)
			require.True(t, resp.Succeeded)
			switch unchanged.Target {
			case pb.Compare_VALUE:
				unchanged = valueIs(key, value)
			case pb.Compare_VERSION:
				unchanged = versionIs(key, unchanged.GetVersion()+1)
			default:
				unchanged = request.ModIs([]byte(key), resp.Header.Revision)
			}
		}
		require.Zero(t, snapshots.Load())
	})
}

// Each put makes the waiting swaps seem to have lost. A snapshot reads the key again if it has just been put.
func TestSwapsThatKeepTheValueDoNotRepeatTheirSnapshots(t *testing.T) {
	run(t, func(t *testing.T, w *world) {
		key := w.Key(1, 0)
		w.Put(key, "same")
		snapshots := w.countSnapshots(key)
		winners := w.race(func(i int) *pb.TxnRequest {
			swap := kvtest.Txn(kvtest.Put(key, "same"), kvtest.Put(fmt.Sprint(w.Key(0, i%4), i), "v"))
			swap.Compare = []*pb.Compare{valueIs(key, "same")}
			return swap
		})
		require.EqualValues(t, 20, winners)
		require.Positive(t, snapshots.Load())
		require.LessOrEqual(t, snapshots.Load(), 2*winners)
	})
}
