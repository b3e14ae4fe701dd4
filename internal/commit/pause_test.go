package commit_test

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/metaetcd/metaetcd/internal/commit"
)

func TestPauseWaitsForFlights(t *testing.T) {
	const short = commit.PauseMost / 10
	for name, tt := range map[string]struct {
		takes, out, waits time.Duration // the flight takes, and has been out for
		shut              bool
	}{
		"until it lands":           {takes: short, waits: short},
		"also as the process ends": {takes: short, waits: short, shut: true},
		"not for long":             {takes: 2 * commit.PauseMost, waits: commit.PauseMost},
		"until it stalls":          {takes: 2 * time.Second, out: time.Second - short, waits: short},
		"not if it has stalled":    {takes: 2 * time.Second, out: time.Second + short},
	} {
		t.Run(name, func(t *testing.T) {
			bubble(t, 1, func(t *testing.T, c *cluster) {
				p := c.start(nil)
				c.members[0].takes(func() time.Duration { return tt.takes })
				out := p.later(ctx, put("a", ""))
				if time.Sleep(tt.out); tt.shut {
					p.Shut()
				}
				began := time.Now()
				p.Pause(0)()
				require.Equal(t, tt.waits, time.Since(began))
				out.landed(c)
			})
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
		for _, resumed := range []time.Duration{commit.PauseMost / 2, time.Hour} {
			t.Run(name+", resumed after "+resumed.String(), func(t *testing.T) {
				bubble(t, 1, func(t *testing.T, c *cluster) {
					p, began := c.start(nil), time.Now()
					defer time.AfterFunc(resumed, p.Pause(0)).Stop()
					write(c, p)
					require.Equal(t, min(resumed, commit.PauseMost), time.Since(began))
				})
			})
		}
	}
}
