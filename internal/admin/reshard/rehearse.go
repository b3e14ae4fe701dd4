package reshard

import (
	"context"
	"fmt"
	"math"
	"slices"
	"time"

	"github.com/metaetcd/metaetcd/internal/clock"
	"github.com/metaetcd/metaetcd/internal/syncutil"
)

const (
	// maxFreeze is the longest freeze that a mover attempts. Other processes end
	// one after clock.FreezeTimeout.
	maxFreeze = clock.FreezeTimeout * 4 / 5
	// freezeTrips is the number of round trips of a freeze without step.frozen: to
	// end the clock and thaw (half of each counts), raise the members, drain them,
	// read their revisions, and commit.
	freezeTrips = 5
	// shortWork is a duration of step.frozen that is not worth another rehearsal.
	shortWork = clock.FreezeTimeout / 16
	// maxMisses is how many rehearsals may take too long without getting shorter.
	maxMisses = 5
	// probes is the number of requests from which a round trip is estimated. They
	// take about as long as the requests that precede step.frozen in a real freeze,
	// so that as many keys change meanwhile.
	probes = 3
)

// rehearse runs a step's work outside a freeze, until the time that it takes
// stops shrinking. It fails with ErrTooSlow if a freeze would overrun.
func rehearse(ctx context.Context, v *View, s step, members map[string]*Member) error {
	shortest := time.Duration(math.MaxInt64)
	for misses := 0; ; {
		trip, err := roundTrip(ctx, v, members)
		if err != nil {
			return err
		}
		began := time.Now()
		if s.frozen != nil {
			if err := s.frozen(ctx, 0); err != nil {
				return err
			}
		}
		work := time.Since(began)
		freeze := time.Duration(freezeTrips+s.spareTrips)*trip + work
		shrinking := work > shortWork && work < shortest/8*7
		shortest = min(shortest, work)
		switch {
		case shrinking:
		case freeze <= maxFreeze:
			return nil
		default:
			if misses++; misses == maxMisses {
				return tooSlow(freeze, trip)
			}
		}
	}
}

func tooSlow(freeze, trip time.Duration) error {
	advice := "try again when fewer of the moving keys change, or from a host that is nearer to the etcds"
	if (freezeTrips+catchUpTrips)*trip > maxFreeze {
		advice = "try again from a host that is nearer to the etcds"
	}
	return fmt.Errorf("%w: it would pause all writes for about %v, and the limit is %v; a round trip takes %v: %s",
		ErrTooSlow, freeze.Round(time.Millisecond), maxFreeze, trip.Round(time.Millisecond), advice)
}

// roundTrip returns how long a read takes at best on the slowest of the
// coordinator and the members.
func roundTrip(ctx context.Context, v *View, members map[string]*Member) (time.Duration, error) {
	reads := []func(context.Context) error{func(ctx context.Context) error {
		_, _, err := v.Clock.Read(ctx)
		return err
	}}
	for _, m := range members {
		reads = append(reads, func(ctx context.Context) error {
			_, err := m.revision(ctx)
			return err
		})
	}
	best := slices.Repeat([]time.Duration{math.MaxInt64}, len(reads))
	err := syncutil.FanOut(ctx, len(reads), func(ctx context.Context, i int) error {
		for range probes {
			began := time.Now()
			if err := reads[i](ctx); err != nil {
				return err
			}
			best[i] = min(best[i], time.Since(began))
		}
		return nil
	})
	return slices.Max(best), err
}
