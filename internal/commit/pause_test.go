package commit_test

import (
	"context"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
)

const trip = 10 * time.Millisecond

// pauseFor pauses member 0, and returns how long it has waited for flights.
func (p *process) pauseFor(t *testing.T, d time.Duration) time.Duration {
	t.Helper()
	paused, resume := context.WithTimeout(ctx, d)
	t.Cleanup(resume)
	began := time.Now()
	p.Pause(paused, 0)
	return time.Since(began)
}

func TestPauseWaitsForFlights(t *testing.T) {
	for _, lasts := range []time.Duration{trip / 2, 5 * trip} {
		bubble(t, 1, func(t *testing.T, c *cluster) {
			p := c.start(nil)
			c.members[0].takes(func() time.Duration { return trip })
			out := p.later(ctx, put("a", ""))
			synctest.Wait()
			require.Equal(t, min(trip, lasts), p.pauseFor(t, lasts))
			out.landed(c)
		})
	}
}

func TestNothingLeavesInAPause(t *testing.T) {
	for name, write := range map[string]func(c *cluster, p *process){
		"an operation": func(c *cluster, p *process) {
			next := c.stamp() + 1
			out := p.later(ctx, put("a", ""))
			synctest.Wait()
			require.False(c.t, p.Holds(next), "a stamp that waits holds up readers")
			out.landed(c)
		},
		"a part": func(c *cluster, p *process) {
			r, over := c.rider("a", c.stamp())
			p.Ride(0, r)
			require.Positive(c.t, <-over)
		},
	} {
		t.Run(name, func(t *testing.T) {
			bubble(t, 1, func(t *testing.T, c *cluster) {
				p := c.start(nil)
				time.Sleep(time.Second) // the lane's first timers would wake it
				began := time.Now()
				require.Zero(t, p.pauseFor(t, trip))
				write(c, p)
				require.Equal(t, trip, time.Since(began))
			})
		})
	}
}
