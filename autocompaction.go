package metaetcd

import (
	"errors"
	"time"

	"github.com/metaetcd/metaetcd/internal/engine"
)

// AutoCompaction says how much history a client keeps when it compacts the meta
// cluster by itself. At most one field may be set. With the zero value, the
// client compacts only when [Client.Compact] is called.
//
// Any number of processes may compact, automatically or not. The one that keeps
// the least history decides what remains.
type AutoCompaction struct {
	// Period keeps every revision that was current within that time, like etcd's
	// --auto-compaction-mode=periodic. The client compacts once per Period, and
	// at least every hour. As in etcd, the first compaction comes one Period
	// after the start, so a process that never runs that long compacts nothing.
	Period time.Duration
	// Revisions keeps that many revisions below the current one, like etcd's
	// --auto-compaction-mode=revision. The client compacts every five minutes.
	// Revisions that no write has used count too.
	Revisions int64
}

func (a AutoCompaction) validate() error {
	if a.Period != 0 && a.Revisions != 0 {
		return invalid("Config.AutoCompaction has both Period and Revisions, but only one may be set")
	}
	return errors.Join(orDefault("AutoCompaction.Period", &a.Period, 0), orDefault("AutoCompaction.Revisions", &a.Revisions, 0))
}

// start compacts in the background until p stops.
func (a AutoCompaction) start(p *engine.Process) {
	switch {
	case a.Period > 0:
		p.CompactByAge(a.Period)
	case a.Revisions > 0:
		p.CompactByCount(a.Revisions)
	}
}
