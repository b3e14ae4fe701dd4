package wire_test

import (
	"context"
	"errors"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/metaetcd/metaetcd/internal/etcd/wire"
	"github.com/metaetcd/metaetcd/internal/testutil/seed"
)

var errTransient, errFinal = errors.New("transient"), errors.New("final")

func isTransient(err error) bool { return errors.Is(err, errTransient) }

// hang imitates a server that does not respond.
func hang(ctx context.Context) (int, error) {
	<-ctx.Done()
	return 0, ctx.Err()
}

func TestSlowRequestIsHedged(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var p wire.HedgeTimer
		for range 50 {
			p.Observe(10 * time.Millisecond)
		}
		require.Equal(t, 50*time.Millisecond, p.Delay())
		var n atomic.Int32
		began := time.Now()
		got, err := wire.HedgedRequest[int]{Timer: &p, IsTransient: isTransient, Send: func(ctx context.Context) (int, error) {
			if n.Add(1) < 3 {
				return hang(ctx)
			}
			time.Sleep(time.Millisecond)
			return 3, nil
		}}.Do(t.Context())
		require.NoError(t, err)
		require.Equal(t, 3, got)
		require.Equal(t, (50+75+1)*time.Millisecond, time.Since(began))
		synctest.Wait()
	})
}

// A slow server gets only a few hedged requests, and the caller waits for it.
func TestHedgesToSlowServerAreLimited(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var p wire.HedgeTimer
		var sent atomic.Int32
		slow := wire.HedgedRequest[int]{Timer: &p, IsTransient: isTransient, Send: func(ctx context.Context) (int, error) {
			sent.Add(1)
			time.Sleep(time.Minute)
			return 1, ctx.Err()
		}}
		_, err := slow.Do(t.Context())
		require.NoError(t, err)
		require.EqualValues(t, 8, sent.Load())
		time.Sleep(time.Hour)
	})
}

// The hedge delay stays above the usual latency, whatever that is.
func TestHedgeDelayFollowsLatency(t *testing.T) {
	for _, took := range []time.Duration{0, time.Millisecond, 40 * time.Millisecond, 900 * time.Millisecond} {
		var p wire.HedgeTimer
		for range 200 {
			p.Observe(took + seed.N(t, took/4+1))
		}
		require.Greater(t, p.Delay(), took+took/4)
		require.LessOrEqual(t, p.Delay(), max(50*time.Millisecond, 4*took))
	}
	var p wire.HedgeTimer
	p.Observe(time.Hour)
	require.Equal(t, 2*time.Second, p.Delay())
}

func TestHedgedRequestErrors(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		for _, c := range []struct {
			errs []error // one per attempt; nil hangs
			want error
			sent int32
		}{
			{[]error{errTransient}, errTransient, 1},
			{[]error{errFinal}, errFinal, 1},
			{[]error{nil, errFinal}, errFinal, 2},
			// A transient error does not cancel attempts in flight.
			{[]error{nil, errTransient, errFinal}, errFinal, 3},
		} {
			var p wire.HedgeTimer
			var sent atomic.Int32
			_, err := wire.HedgedRequest[int]{Timer: &p, IsTransient: isTransient, Send: func(ctx context.Context) (int, error) {
				if err := c.errs[sent.Add(1)-1]; err != nil {
					return 0, err
				}
				return hang(ctx)
			}}.Do(t.Context())
			require.ErrorIs(t, err, c.want)
			require.Equal(t, c.sent, sent.Load())
		}
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		_, err := wire.HedgedRequest[int]{Timer: new(wire.HedgeTimer), IsTransient: isTransient, Send: hang, Late: new(wire.LateResponses)}.Do(ctx)
		require.ErrorIs(t, err, context.DeadlineExceeded)
		synctest.Wait()
	})
}

// Every response is delivered once, to the caller or to OnLate, and the number
// of attempts in flight is bounded.
func TestLateResponsesAreDeliveredOnce(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var p wire.HedgeTimer
		var lateResponses wire.LateResponses
		var out, maxBytes atomic.Int32
		var mu sync.Mutex
		results, next, lost := map[int]int{}, 0, 0
		note := func(n int) {
			mu.Lock()
			defer mu.Unlock()
			results[n]++
		}
		for range 300 {
			got, err := wire.HedgedRequest[int]{Timer: &p, IsTransient: isTransient, Late: &lateResponses, OnLate: note, Send: func(ctx context.Context) (int, error) {
				maxBytes.Store(max(maxBytes.Load(), out.Add(1)))
				defer out.Add(-1)
				wait := time.Millisecond
				if seed.N(t, 4) == 0 {
					wait = seed.N(t, time.Minute)
				}
				select {
				case <-time.After(wait):
				case <-ctx.Done():
					mu.Lock()
					defer mu.Unlock()
					lost++
					return 0, ctx.Err()
				}
				mu.Lock()
				defer mu.Unlock()
				next++
				return next, nil
			}}.Do(t.Context())
			require.NoError(t, err)
			note(got)
		}
		time.Sleep(time.Hour)
		synctest.Wait()
		require.Len(t, results, next)
		for n, times := range results {
			require.Equal(t, 1, times, "response %d", n)
		}
		require.LessOrEqual(t, maxBytes.Load(), int32(16))
		require.Positive(t, lost)
		require.Greater(t, next, 300)
	})
}
