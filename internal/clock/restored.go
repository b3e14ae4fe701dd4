package clock

import (
	"bytes"
	"context"
	"math"
	"slices"

	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// DetectRestore moves to a new epoch if the coordinator's clock is below a stamp
// that this process has seen. Call it before acting on the absence of a key from
// the coordinator, because the guard of the epoch also holds in a restored snapshot.
//
// Unlike Read, it always asks the coordinator, even while the clock is held, and
// needs the members only for a rebuild. It retries until ctx ends.
func (c *Clock) DetectRestore(ctx context.Context) error {
	return c.whileOpen(ctx, func(ctx context.Context) error {
		in := c.epoch.Load()
		if in == nil {
			return errNotOpen
		}
		seen := max(c.cfg.Highest(), c.reached(in))
		found, err := c.recordReads.Do(ctx, struct{}{})
		switch {
		case err != nil:
			return err
		case found.damaged || !bytes.Equal(found.epochRaw, in.raw):
			err = c.follow(ctx, in, found)
		case !found.ownership.Held && found.clock() < seen:
			err = c.discardRestored(ctx, in, found.clock(), seen)
		default:
			return nil
		}
		if err == nil && c.Epoch() == in.rec.Epoch { // A change of ownership came first.
			return errStartOver
		}
		return err
	})
}

// sharedReads returns a batcher whose queued callers share one call of read.
func sharedReads[T any](stopper *syncutil.Stopper, read func(context.Context) (T, error)) *syncutil.Batcher[struct{}, T] {
	return syncutil.NewBatcher(syncutil.BatcherConfig[struct{}, T]{
		Stopper:     stopper,
		Timeout:     rpcTimeout,
		MaxInFlight: 1,
		MaxCalls:    math.MaxInt32,
		SendOne:     func(ctx context.Context, _ struct{}) (T, error) { return read(ctx) },
		SendBatch: func(ctx context.Context, calls []struct{}) ([]T, error) {
			result, err := read(ctx)
			return slices.Repeat([]T{result}, len(calls)), err
		},
	})
}
