package backup

import (
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

// recordDays plays the schedule and the retention for four days, on files that have
// only names and sizes. It returns the most that was stored, and the number of snapshots.
func recordDays(cfg Config, data, writtenPerDay int64) (peak int64, snapshots int) {
	const perDay = 96
	at := position{time: time.Date(2026, 1, 1, 0, 0, 0, 0, time.UTC)}
	ch := newChain(chainName(1, at.time))
	c, tip := &Catalog{chains: []*chain{ch}}, &file{}
	var stored int64
	var sum checksum
	add := func(kind string, size int64) *file {
		sum++
		f := &file{position: at, chain: ch.name, kind: kind, from: tip.revision, parent: tip.sum, sum: sum, size: size}
		ch.files = append(ch.files, f)
		ch.bySum[sum] = f
		stored += size
		peak = max(peak, stored)
		return f
	}
	for range 4 * perDay {
		at = position{at.revision + 1, at.time.Add(24 * time.Hour / perDay)}
		tip = add(kindSegment, writtenPerDay/perDay)
		if base := c.snapshotBefore(tip, at.time); base == nil || at.time.Sub(base.time) >= cfg.snapshotLifetime(c, base, tip) {
			add(kindSnapshot, data)
			snapshots++
		}
		for _, name := range c.expired(cfg.Keep) {
			i := slices.IndexFunc(ch.files, func(f *file) bool { return f.name() == name })
			stored -= ch.files[i].size
			delete(ch.bySum, ch.files[i].sum)
			ch.files = slices.Delete(ch.files, i, i+1)
		}
	}
	return peak, snapshots
}

func TestSnapshotsFollowTheChanges(t *testing.T) {
	const gib = 1 << 30
	defaults := Config{Keep: 24 * time.Hour}

	// The chart's members are full of values that do not compress. Its volume has 100 GiB.
	peak, snapshots := recordDays(defaults, 24*gib, 8*gib)
	require.Less(t, peak, int64(100*gib))
	require.Equal(t, 4, snapshots, "one for each --keep")

	peak, snapshots = recordDays(defaults, 3*gib, 12*gib)
	require.InEpsilon(t, int64((3*3+2*12)*gib), peak, 0.01, "three snapshots, and twice the writes")
	require.Equal(t, 16, snapshots, "one whenever the writes have reached the size of the data")

	_, snapshots = recordDays(defaults, 8*minSegmentCost, 0)
	require.Equal(t, 48, snapshots, "small segments count too")

	_, snapshots = recordDays(defaults, 1<<20, 12*gib)
	require.Equal(t, 96, snapshots, "at most one an hour")

	_, snapshots = recordDays(Config{Keep: defaults.Keep, SnapshotInterval: 12 * time.Hour}, 1<<20, 12*gib)
	require.Equal(t, 8, snapshots, "a given interval is fixed")
}
