package feed

import (
	"context"

	"github.com/metaetcd/metaetcd/internal/log/history"
	"github.com/metaetcd/metaetcd/internal/log/mergedlog"
	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// Sealed returns a feed for a period that has ended at revision last. It has no
// streams and no events in memory, and serves snapshots and replays from the
// members' histories. end has each member's own revision at the end of the
// period, by member number. The feed needs no Close.
//
// Only these fields of cfg are used: Stopper, Feeds, Members, Home, Ring
// and Period.
func Sealed(cfg *Config, last int64, end map[int]int64) (*Feed, error) {
	f := &Feed{cfg: cfg, stopper: syncutil.NewStopper(context.Background()), sealed: true}
	f.Log = mergedlog.New(mergedlog.Config{Members: len(cfg.Members), SlotOf: cfg.Ring.Slot, OneSlot: cfg.Ring.OneSlot})
	for i := range cfg.Members {
		f.Log.Open(i, mergedlog.MemberState{Rev: end[cfg.Ring.Number(i)], Fence: last, Clock: last})
	}
	f.history = history.New(f.historyConfig())
	return f, f.Log.Start(last)
}

// IsSealed reports whether the feed is of a period that has ended.
func (f *Feed) IsSealed() bool { return f.sealed }
