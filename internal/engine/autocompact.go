package engine

import (
	"context"
	"errors"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"go.uber.org/zap"

	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// The schedule of automatic compaction is etcd's.
const (
	maxPeriodicInterval = time.Hour
	samplesPerInterval  = 10
	revisionInterval    = 5 * time.Minute
)

const (
	// minSampleInterval keeps a tiny retention from making the process spin.
	minSampleInterval = 10 * time.Millisecond
	// autoCompactTimeout limits how long one attempt waits for an unavailable
	// cluster before the compactor logs a warning and tries again.
	autoCompactTimeout = time.Minute
)

// CompactByAge compacts the history that is older than period, until the
// process stops. It does so once per period, and at least every hour.
//
// The process notes which revision it knew of at what time, and compacts only
// to one that it noted at least period ago. So it relies on no other clock, and
// a restart or a lagging log can only make it keep more.
func (p *Process) CompactByAge(period time.Duration) {
	interval := min(period, maxPeriodicInterval)
	var noted samples
	var next time.Time // of the next compaction
	p.stopper.Spawn(func() {
		for {
			noted.add(p.Now().Feeds.Known())
			if rev := noted.olderThan(period); rev > 0 && !time.Now().Before(next) && p.autoCompact(rev) {
				next = time.Now().Add(interval)
			}
			if syncutil.Pause(p.stopper.Context(), max(interval/samplesPerInterval, minSampleInterval)) != nil {
				return
			}
		}
	})
}

// CompactByCount compacts all but the last n revisions every five minutes,
// until the process stops.
func (p *Process) CompactByCount(n int64) {
	p.stopper.Spawn(func() {
		for syncutil.Pause(p.stopper.Context(), revisionInterval) == nil {
			e := p.Now()
			p.autoCompact(e.record.Before(e.Feeds.Known(), n))
		}
	})
}

// autoCompact compacts to rev, and reports whether the history below rev is
// gone. It is no failure if another process has compacted further.
func (p *Process) autoCompact(rev int64) bool {
	if rev <= p.Now().Feeds.Compacted.Load() {
		return true
	}
	ctx, cancel := context.WithTimeout(p.stopper.Context(), autoCompactTimeout)
	defer cancel()
	_, err := p.ServeCompact(ctx, &pb.CompactionRequest{Revision: rev})
	switch {
	case err == nil:
		p.logger.Info("compacted automatically", zap.Int64("revision", rev))
	case errors.Is(err, rpctypes.ErrGRPCCompacted):
	default:
		if !p.stopper.Stopped() {
			p.logger.Warn("failed to compact automatically; trying again later",
				zap.Int64("revision", rev), zap.Error(err))
		}
		return false
	}
	return true
}

// samples lists revisions in rising order, each with the time at which the
// process first knew of it.
type samples []sample

type sample struct {
	rev int64
	at  time.Time
}

func (s *samples) add(rev int64) {
	if n := len(*s); n == 0 || rev > (*s)[n-1].rev {
		*s = append(*s, sample{rev, time.Now()})
	}
}

// olderThan returns the highest revision that was added at least age ago, or 0.
// It drops the samples before that one.
func (s *samples) olderThan(age time.Duration) (rev int64) {
	for rest := *s; len(rest) > 0 && time.Since(rest[0].at) >= age; rest = rest[1:] {
		rev, *s = rest[0].rev, rest
	}
	return rev
}
