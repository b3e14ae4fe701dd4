package engine

import (
	"context"
	"errors"
	"sync"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/metaetcd/metaetcd/internal/cluster/member"
	"github.com/metaetcd/metaetcd/internal/cluster/topology"
	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/keyspace"
	"github.com/metaetcd/metaetcd/internal/log/feed"
)

// pastCacheEntries is the number of entries in the cache of key states for one past period; see
// pastViews.
const pastCacheEntries = 1 << 10

// pastViews holds an engine's views of past periods. A period is the range of revisions
// for which one version of the topology was in force, and its view reads the members that
// held the keys then. The views are created on demand.
type pastViews struct {
	mu        sync.Mutex
	byVersion map[int64]*feed.View
}

// pastView implements feed.Config.Past. It returns the view of the past period that
// contains rev, or ErrCompacted if no readable period does.
func (e *Engine) pastView(rev int64) (*feed.View, error) {
	for _, period := range e.record.State().Past {
		if rev < period.First || rev > period.Last || period.Last < e.Feeds.Compacted.Load() {
			continue
		}
		e.past.mu.Lock()
		defer e.past.mu.Unlock()
		v, ok := e.past.byVersion[period.Version]
		if !ok {
			var err error
			if v, err = e.newPastView(period); err != nil {
				return nil, err
			}
			e.past.byVersion[period.Version] = v
		}
		return v, nil
	}
	return nil, rpctypes.ErrGRPCCompacted
}

func (e *Engine) newPastView(period format.PastPeriod) (*feed.View, error) {
	ring, other, err := ringsOf(period.Layout, period.Other)
	if err != nil {
		return nil, err
	}
	ctx, cancel := context.WithTimeout(e.Stopper.Context(), e.Process.timeout)
	defer cancel()
	var members []*member.Member
	for i, name := range ring.Names() {
		if e.record.CutOff(period, name) {
			members = append(members, nil)
			continue
		}
		// If the member was replaced and has left the topology since, findReplaced has not
		// looked for its new etcd, so look for it here.
		if e.record.State().Cuts[name].Run != "" && e.clusters[name] == nil {
			if _, err := e.Process.dir.Find(ctx, e.record, name, e.Process.timeout); err != nil {
				return nil, err
			}
		}
		conn, err := e.Process.member(ctx, e.record, name)
		if err != nil {
			return nil, err
		}
		members = append(members, member.New(e.memberConfig(conn, i, member.NewStrays(ring, other, i))))
	}
	cache := member.NewStateCache(pastCacheEntries)
	return e.feedCfg.PastView(period, feed.Layout{Members: members, Ring: ring, Cache: cache})
}

// ringsOf returns the rings, which look up a key's member, for layout and otherLayout. While a
// resharding moves keys, otherLayout is the layout at the other end of the move. At other times it
// is nil, and so is the result other.
func ringsOf(layout format.Layout, otherLayout *format.Layout) (ring, other *keyspace.Ring, err error) {
	ring, err = topology.LayoutRing(layout)
	if otherLayout != nil {
		var otherErr error
		other, otherErr = topology.LayoutRing(*otherLayout)
		err = errors.Join(err, otherErr)
	}
	return ring, other, err
}
