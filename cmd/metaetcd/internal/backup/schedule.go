package backup

import (
	"slices"
	"time"
)

const (
	// minSnapshotAge keeps a small and busy meta cluster from being read all the time.
	minSnapshotAge = time.Hour
	// minSegmentCost is the size that even an empty segment counts as. A restore
	// opens each segment in turn, which in a bucket takes a request.
	minSegmentCost = 256 << 10
)

// snapshotLifetime returns the age at which the snapshot base gets a successor.
//
// Unless the interval is fixed, that is once the segments from base to tip are as
// large as base. So snapshots take about as much space as the writes, and a restore
// reads about two snapshots' worth at most. A successor after Keep lets deleted
// keys expire even if little is written.
func (cfg Config) snapshotLifetime(c *Catalog, base, tip *file) time.Duration {
	switch {
	case cfg.SnapshotInterval != 0:
		return cfg.SnapshotInterval
	case c.costSince(base, tip) >= base.size:
		return minSnapshotAge
	}
	return max(cfg.Keep, minSnapshotAge)
}

// costSince adds up the segments between a snapshot and tip.
func (c *Catalog) costSince(base, tip *file) (bytes int64) {
	for _, ch := range c.chains {
		for _, f := range slices.Backward(ch.pathTo(ch.bySum[tip.sum])) {
			if f.sum == base.parent {
				break
			}
			bytes += max(f.size, minSegmentCost)
		}
	}
	return bytes
}
