package backup

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/spf13/pflag"
	"github.com/stretchr/testify/require"
	"go.uber.org/zap"
)

const twoDays = 48 * 60 // minutes

// late adds a segment that ends a gap.
func (w *writer) late(since, at int, revision int64) {
	w.put(gapMark{w.segment(at, revision), minute(since)}.name(), nil)
}

// steppingClock is a wall clock that a test can set.
type steppingClock struct{ offset atomic.Int64 }

func (c *steppingClock) now() time.Time { return time.Now().Add(time.Duration(c.offset.Load())) }

func TestClock(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var wall steppingClock
		c := newClock(wall.now)
		for i, step := range []struct{ wall, lasts, want time.Duration }{
			{time.Hour, 0, time.Hour},
			{0, 0, 0},
			{-time.Hour, settleTime - time.Second, 0},
			{0, 0, 0},
			{-time.Hour, settleTime, -time.Hour},
			{0, 0, 0},
		} {
			wall.offset.Store(int64(step.wall))
			c.now()
			time.Sleep(step.lasts)
			require.Equal(t, step.want, time.Until(c.now()), "step %d", i)
		}
	})
}

// The wall clock is wrong for a moment. Times, snapshots, retention and the age are
// right before and after.
func TestWallClockSteps(t *testing.T) {
	for _, step := range []time.Duration{48 * time.Hour, -48 * time.Hour} {
		t.Run(step.String(), func(t *testing.T) {
			t.Parallel()
			s, wall := newSite(t), &steppingClock{}
			cli := s.client()
			run := s.start(func(cfg *Config) { cfg.wall, cfg.SnapshotInterval = wall.now, 50*time.Millisecond })
			run.reach(1)
			moments := map[time.Time]int64{}
			write := func() int64 {
				revision := s.put(cli, "/a/x", "")
				run.reach(revision)
				return revision
			}
			// snapshots waits for two more, and so for retention between them.
			snapshots := func() {
				want := len(s.target.names(kindSnapshot)) + 2
				eventually(t, "snapshots are taken", func() bool { return len(s.target.names(kindSnapshot)) >= want })
			}
			note := func() {
				revision := write()
				moments[moment(t)] = revision
			}
			note()
			oldest := s.spans()[0].first()
			wall.offset.Store(int64(step))
			write()
			snapshots()
			wall.offset.Store(0)
			note()
			snapshots()
			note()
			write()

			run.target.failWith(syscall.ENOSPC)
			s.put(cli, "/a/x", "")
			eventually(t, "the age grows", func() bool { return run.metric("age_seconds") > 0.1 })
			run.target.failWith(nil)
			run.stop()

			require.Len(t, s.spans(), 1)
			require.Equal(t, oldest, s.spans()[0].first())
			for at, revision := range moments {
				// A restore refuses the last moments before a jump, because they belong to its gap.
				st, err := catalogOf(t, s.target).find(t.Context(), Point{Time: at})
				require.NoError(t, err)
				require.Zero(t, st.repeated)
				require.Equal(t, keys(t, cli, revision), keys(t, restore(t, s.target, Point{Revision: st.revision}), 0))
			}
			require.Contains(t, restoreError(t, s.target, Point{Time: now().Add(time.Hour)}), "does not have the state of")
			for _, gap := range s.spans()[0].gaps() {
				require.Less(t, gap.ToTime.Sub(gap.FromTime), time.Hour)
			}
		})
	}
}

func TestTimesOutOfOrder(t *testing.T) {
	at := func(n int) Point { return Point{Time: minute(n)} }
	t.Run("a run with a clock that is behind", func(t *testing.T) {
		target := newMemory()
		w, _ := begin(t, target, 0, 10)
		w.segment(10, 20)
		w.segment(20, 30)
		w.segment(30-twoDays, 40)
		w.late(30-twoDays, 40, 50)
		w.segment(50, 60)
		require.Contains(t, restoreError(t, target, at(15)), "at the revisions 20 and 40")
		require.Equal(t, "50", valueAt(t, target, at(45)))
		require.Empty(t, catalogOf(t, target).expired(time.Hour))
	})
	for behind, fails := range map[int]bool{0: false, 5: true} {
		t.Run(fmt.Sprintf("a second run is %d minutes behind", behind), func(t *testing.T) {
			target := newMemory()
			w, _ := begin(t, target, 0, 10)
			other, _ := begin(t, target, 1, 10)
			for i := 20; i <= 40; i += 10 {
				w.segment(i, int64(i))
				other.segment(i-behind, int64(i))
			}
			if fails {
				require.Contains(t, restoreError(t, target, at(27)), "disagree, and put --to-time at the revisions 20 and 30")
			} else {
				require.Equal(t, "20", valueAt(t, target, at(27)))
			}
			require.Equal(t, "20", valueAt(t, target, at(22)), "both have the same state")
		})
	}
	t.Run("a clock that was ahead, and is corrected", func(t *testing.T) {
		target := newMemory()
		w, _ := begin(t, target, 60, 10)
		w.segment(70, 20)
		w.segment(20, 30)
		w.segment(30, 40)
		require.Equal(t, "30", valueAt(t, target, at(25)))
		w.segment(80, 50)
		require.Contains(t, restoreError(t, target, at(65)), "set back, so it has passed --to-time at the revisions 10 and 40")
	})
	for name, revision := range map[string]int64{"at": 20, "beyond": 30} {
		t.Run("a snapshot "+name+" the last segment sees a jump first", func(t *testing.T) {
			target := newMemory()
			w, _ := begin(t, target, 0, 10)
			w.segment(10, 20)
			w.snapshot(10, 20)
			w.snapshot(twoDays, revision)
			w.head(10)
			require.Empty(t, catalogOf(t, target).expired(time.Hour))
		})
	}
	t.Run("a clock that stays ahead", func(t *testing.T) {
		target := newMemory()
		w, _ := begin(t, target, 0, 10)
		w.segment(10, 20)
		w.snapshot(10, 20)
		w.late(10, twoDays, 30)
		w.snapshot(twoDays, 30)
		w.segment(twoDays+55, 40)
		require.Empty(t, catalogOf(t, target).expired(time.Hour))
		w.segment(twoDays+60, 50)
		for _, name := range catalogOf(t, target).expired(time.Hour) {
			delete(target.files, name)
		}
		require.EqualValues(t, 30, catalogOf(t, target).List().Spans[0].FromRevision)
	})
}

func TestGaps(t *testing.T) {
	p := Point{Time: minute(35)}
	want := []Gap{{20, 50, minute(12), minute(60)}}
	const refusal = "had revision 20 at 2026-01-02T00:12:00.000Z, and revision 50 at 2026-01-02T01:00:00.000Z"
	for _, unmarked := range []bool{false, true} {
		t.Run(fmt.Sprint("of release 0.4: ", unmarked), func(t *testing.T) {
			target := newMemory()
			w, _ := begin(t, target, 0, 10)
			w.unmarked = unmarked
			delete(target.files, target.names(kindHead)[0])
			w.segment(10, 20)
			w.head(12)
			w.run = "second"
			if unmarked {
				w.segment(60, 50)
			} else {
				w.late(12, 59, 40)
				w.late(12, 60, 50)
			}
			require.Equal(t, want, catalogOf(t, target).List().Spans[0].Gaps)
			require.Contains(t, restoreError(t, target, p), refusal)
			require.Contains(t, restoreOutput(t, target, Point{Time: minute(11)}),
				"revision 20, received by 2026-01-02T00:10:00.000Z, 1m0s before --to-time")
		})
	}

	t.Run("a gap without writes is no obstacle", func(t *testing.T) {
		target := newMemory()
		w, _ := begin(t, target, 0, 10)
		w.segment(10, 20)
		w.late(12, 60, 20)
		w.head(12)
		require.Contains(t, restoreError(t, target, p), "is in a gap", "the run may still be behind")
		w.segment(61, 30)
		require.Equal(t, "20", valueAt(t, target, p))
	})

	t.Run("the same time never gives an older state", func(t *testing.T) {
		target := newMemory()
		w, _ := begin(t, target, 0, 10)
		w.segment(10, 20)
		other := *w
		other.run = "second"
		needed := other.segment(30, 30)
		other.segment(40, 40)
		require.Equal(t, "30", valueAt(t, target, p))
		w.late(12, 60, 50) // the first run is back, and has the newest state
		require.Equal(t, "30", valueAt(t, target, p))
		require.NotContains(t, restoreOutput(t, target, p), "warning")
		target.files[needed.name()] = nil
		require.Contains(t, restoreError(t, target, p), needed.name())
	})

	t.Run("a run marks its outage", func(t *testing.T) {
		s, wall := newSite(t), &steppingClock{}
		cli, withWall := s.client(), func(cfg *Config) { cfg.wall = wall.now }
		run := s.start(withWall)
		before := s.put(cli, "/a/x", "")
		run.reach(before)
		run.stop()
		during := s.put(cli, "/a/x", "")
		wall.offset.Store(int64(time.Hour))
		run = s.start(withWall)
		run.reach(during)
		run.stop()
		require.True(t, slices.ContainsFunc(s.spans()[0].gaps(), func(g Gap) bool {
			return g.FromRevision < during && g.ToRevision >= during && g.ToTime.Sub(g.FromTime) >= time.Hour
		}))
		require.Contains(t, restoreError(t, s.target, Point{Time: now().Add(time.Minute)}), "is in a gap")
	})
}

// A run whose watch stands still goes on writing segments, with the changes of leases.
func TestTimesOfABackupThatStandsStill(t *testing.T) {
	target := newMemory()
	w, _ := begin(t, target, 0, 10)
	w.segment(10, 20)
	for at := 20; at <= 40; at += 10 {
		w.late(11, at, 21)
		w.head(11)
	}
	complete := ShowTime(minute(11))
	var verified strings.Builder
	require.NoError(t, catalogOf(t, target).Verify(t.Context(), &verified))
	require.Contains(t, verified.String(), "revision 21 of "+complete)
	require.Equal(t, minute(11), catalogOf(t, target).List().Spans[0].ToTime)
	for _, p := range []Point{{}, {Revision: 21}} {
		require.Contains(t, restoreOutput(t, target, p), "revision 21, complete up to "+complete, "%s", p)
	}
	require.Contains(t, restoreError(t, target, Point{Time: minute(35)}), "is in a gap")
	require.Contains(t, restoreError(t, target, Point{Revision: 22}), " to "+complete)
	require.Empty(t, catalogOf(t, target).List().Lost)

	caughtUp := *w
	caughtUp.target = target.clone()
	caughtUp.late(11, 41, 30)
	caughtUp.segment(42, 40)
	require.Contains(t, restoreOutput(t, caughtUp.target, Point{Revision: 25}), "complete up to "+complete)
	require.Contains(t, restoreOutput(t, caughtUp.target, Point{Revision: 30}), "received by "+ShowTime(minute(41)))

	begin(t, target, 41, 2700)
	require.Equal(t, []Lost{{22, 2699, minute(11), minute(41)}}, catalogOf(t, target).List().Lost)
}

// A full target takes no segment, and must still get room. An outage of the meta
// cluster costs no history, nor does any other failure of the target.
func TestRetentionOfABackupThatStandsStill(t *testing.T) {
	target := newMemory()
	w, first := begin(t, target, 0, 10)
	w.segment(10, 20)
	w.snapshot(10, 20)
	synctest.Test(t, func(t *testing.T) {
		full := &faulty{Store: target}
		r := newRunner(Config{Store: full, Interval: time.Second, Keep: time.Hour, Logger: zap.NewNop(), Metrics: prometheus.NewRegistry()})
		refuseFor := func(d time.Duration, cause error) {
			full.failWith(cause)
			ctx, cancel := context.WithTimeout(t.Context(), d)
			defer cancel()
			require.ErrorIs(t, r.put(ctx, stepSegment, "segment", strings.NewReader(""), 0, nil), cause)
			require.NoError(t, r.deleteExpired(t.Context()))
		}
		require.NoError(t, r.deleteExpired(t.Context()))
		time.Sleep(48 * time.Hour)
		refuseFor(2*time.Hour, errors.New("KMS.DisabledException: the key is disabled"))
		refuseFor(time.Minute, syscall.ENOSPC)
		require.Contains(t, target.files, first.name())
		refuseFor(time.Hour, syscall.ENOSPC)
		require.NotContains(t, target.files, first.name())
	})
}

func TestTimeFlag(t *testing.T) {
	parse := func(text string) (time.Time, error) {
		flags := pflag.NewFlagSet("", pflag.ContinueOnError)
		f := AddTimeFlag(flags, "at", "")
		require.NoError(t, flags.Set("at", text))
		return f.Time()
	}
	for _, text := range []string{
		"2026-01-02T00:01:00Z", "2026-01-02T01:01:00+01:00", "2026-01-02T01:01:00.000+0100", "2026-01-02 01:01:00 +0100",
		"2026-01-02T01:01:00+01",
	} {
		got, err := parse(text)
		require.NoError(t, err, text)
		require.True(t, got.Equal(minute(1)), text)
	}
	for text, want := range map[string]string{"14:03": `--at "14:03": want`, "": `--at "": want`, "root:secret": "--at: want"} {
		_, err := parse(text)
		require.ErrorContains(t, err, want)
	}
}
