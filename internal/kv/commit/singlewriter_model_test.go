package commit

import (
	"slices"
	"testing"

	"github.com/stretchr/testify/require"
	"pgregory.net/rapid"
)

// sent is a batch in TestSingleWriterModel.
type sent struct {
	probe             writerCheck
	arrived, rejected bool // on the member
	responded         bool
	rev, before       int64
}

// A process that assumes it was the single writer is right, in whatever order
// two batches commit and return. It also never mistakes its own writes for
// another process's.
func TestSingleWriterModel(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		s := newSingleWriterState(rapid.IntRange(1, 3).Draw(t, "after"), rapid.IntRange(0, 2).Draw(t, "rest"))
		others, faults := rapid.Bool().Draw(t, "others"), rapid.Bool().Draw(t, "faults")
		var own []bool // by member revision: whether this process put the manifest
		put := func(mine bool) (rev, before int64) {
			own = append(own, mine)
			return int64(len(own)), int64(len(own) - 1)
		}
		put(false)
		var air []*sent
		pick := func(t *rapid.T, which func(f *sent) bool) *sent {
			var some []*sent
			for _, f := range air {
				if which(f) {
					some = append(some, f)
				}
			}
			if len(some) == 0 {
				return nil
			}
			return rapid.SampledFrom(some).Draw(t, "batch")
		}
		t.Repeat(map[string]func(*rapid.T){
			"send": func(t *rapid.T) {
				if len(air) == maxBatchesInFlight || slices.ContainsFunc(air, func(f *sent) bool { return f.probe.require != nil }) {
					return
				}
				f := &sent{probe: s.nextCheck(len(air) == 0)}
				air = append(air, f)
				if single := f.probe.require; single != nil {
					require.NotContains(t, own[single.Since-1:single.Last], false, "another process has written")
				}
			},
			"arrive": func(t *rapid.T) {
				f := pick(t, func(f *sent) bool { return !f.arrived })
				if f == nil {
					return
				}
				f.arrived = true
				if f.rejected = f.probe.require != nil && f.probe.require.Last != int64(len(own)); f.rejected {
					require.True(t, others, "rejected for its own writes")
					return
				}
				if f.rev, f.before = put(true); !f.probe.detect {
					f.before = 0
				}
			},
			"respond": func(t *rapid.T) {
				f := pick(t, func(f *sent) bool { return f.arrived && !f.responded })
				if f == nil {
					return
				}
				f.responded = true
				rest := s.cooldown.Remaining()
				switch {
				case faults && rapid.IntRange(0, 9).Draw(t, "lost") == 0:
					s.reset()
				case f.rejected:
					s.otherWriterSeen()
				default:
					s.committed(f.probe, f.rev, f.before, len(air) == 1)
					require.False(t, !others && !faults && s.cooldown.Remaining() > rest, "cooldown without another writer")
				}
			},
			"commit": func(t *rapid.T) {
				f := pick(t, func(f *sent) bool { return f.responded })
				air = slices.DeleteFunc(air, func(x *sent) bool { return x == f })
			},
			"others write": func(t *rapid.T) {
				if others && rapid.IntRange(0, 4).Draw(t, "now") == 0 {
					put(false)
				}
			},
		})
	})
}
