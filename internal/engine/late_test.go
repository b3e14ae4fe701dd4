package engine_test

import (
	"context"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	"google.golang.org/protobuf/proto"

	"github.com/metaetcd/metaetcd/internal/engine"
	"github.com/metaetcd/metaetcd/internal/syncutil"
	"github.com/metaetcd/metaetcd/internal/testutil/etcdfake"
	"github.com/metaetcd/metaetcd/internal/testutil/fakemeta"
	"github.com/metaetcd/metaetcd/internal/testutil/kvtest"
	"github.com/metaetcd/metaetcd/internal/testutil/tier"
)

// lateWrites has a process that reads member 0 all the time, while member 1 is slow
// and busy. So there is always a gap, which the reader fences off on member 0.
type lateWrites struct {
	t      *testing.T
	key    string // on member 0
	writer *engine.Engine
	gate   *fakemeta.Gate // of the writer

	slowestGet syncutil.Watermark // in nanoseconds
}

func newLateWrites(t *testing.T) *lateWrites {
	c := fakemeta.New(t, 2)
	c.Register = true
	w := &lateWrites{t: t, key: c.Key(0, 0), gate: &fakemeta.Gate{}}
	w.writer = c.OpenWithGate(w.gate)
	reader, flooder := c.Open(), c.Open()
	c.Gates[1].Set(delayWrites(func(proto.Message) time.Duration { return 200 * time.Millisecond }))
	var load sync.WaitGroup
	t.Cleanup(load.Wait)
	every := func(pause time.Duration, request func(ctx context.Context) error) {
		load.Go(func() {
			for ctx := t.Context(); syncutil.Pause(ctx, pause) == nil; {
				if err := request(ctx); err != nil && ctx.Err() == nil {
					t.Error(err)
				}
			}
		})
	}
	busy := c.Key(1, 0)
	every(7*time.Millisecond, func(ctx context.Context) error { return second(flooder.Writes.Do(ctx, kvtest.PutTxn(busy, "v"))) })
	every(5*time.Millisecond, func(ctx context.Context) error {
		began := time.Now()
		defer func() { w.slowestGet.Raise(int64(time.Since(began))) }()
		return second(reader.Reads.Range(ctx, kvtest.Get(w.key, "").GetRequestRange()))
	})
	time.Sleep(time.Second)
	return w
}

// delayWrites delays each write on its way to the server.
func delayWrites(by func(req proto.Message) time.Duration) etcdfake.Interceptor {
	return func(ctx context.Context, req proto.Message, do func() (proto.Message, error)) (proto.Message, error) {
		if etcdfake.Writes(req) {
			if err := syncutil.Pause(ctx, by(req)); err != nil {
				return nil, err
			}
		}
		return do()
	}
}

// put writes the key, and returns how many attempts that took. The first of them,
// up to late, take 150 ms.
func (w *lateWrites) put(late int32) int32 {
	var attempts atomic.Int32
	w.gate.Set(delayWrites(func(req proto.Message) time.Duration {
		if mentions(req, "the value") && attempts.Add(1) <= late {
			return 150 * time.Millisecond
		}
		return 0
	}))
	fakemeta.Put(w.t, w.writer, w.key, "the value")
	return attempts.Load()
}

// The time is that of the synctest bubble, in which only waiting takes any.
func TestOneLateWriteDelaysNoReader(t *testing.T) {
	tier.Set(t, tier.CI)
	synctest.Test(t, func(t *testing.T) {
		w := newLateWrites(t)
		for range 3 {
			require.EqualValues(t, 1, w.put(0))
			require.EqualValues(t, 2, w.put(1))
			time.Sleep(2 * time.Second)
		}
		t.Log("the slowest get took", time.Duration(w.slowestGet.Load()))
		require.Less(t, time.Duration(w.slowestGet.Load()), 25*time.Millisecond)
	})
}

// A writer that was never quicker loses one attempt to the fences. One that has just
// become slow loses two.
func TestSlowWriterGetsThrough(t *testing.T) {
	tier.Set(t, tier.CI)
	const always = 100
	synctest.Test(t, func(t *testing.T) {
		w := newLateWrites(t)
		require.EqualValues(t, 2, w.put(always))
		time.Sleep(20 * time.Second) // The grace period decays.
		require.EqualValues(t, 2, w.put(always))
		time.Sleep(20 * time.Second)
		require.EqualValues(t, 1, w.put(0))
		require.EqualValues(t, 3, w.put(always))
	})
}
