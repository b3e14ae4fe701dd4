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
	"github.com/metaetcd/metaetcd/internal/kv/read"
	"github.com/metaetcd/metaetcd/internal/log/feed"
)

// pastCacheEntries is the size of the state cache for one past period.
const pastCacheEntries = 1 << 10

// pastReader serves the revisions of one period that has ended.
type pastReader struct {
	reads *read.Reader
	feed  *feed.Feed
}

// pastReaders holds an engine's readers by version. They are created on demand.
type pastReaders struct {
	mu        sync.Mutex
	byVersion map[int64]pastReader
}

// readPast implements read.Config.Past.
func (e *Engine) readPast(rev int64) (*read.Reader, *feed.Feed, error) {
	for _, period := range e.record.State().Past {
		if rev < period.First || rev > period.Last || period.Last < e.Feeds.Compacted.Load() {
			continue
		}
		e.past.mu.Lock()
		defer e.past.mu.Unlock()
		r, ok := e.past.byVersion[period.Version]
		if !ok {
			var err error
			if r, err = e.newPastReader(period); err != nil {
				return nil, nil, err
			}
			e.past.byVersion[period.Version] = r
		}
		return r.reads, r.feed, nil
	}
	return nil, nil, rpctypes.ErrGRPCCompacted
}

func (e *Engine) newPastReader(period format.PastPeriod) (pastReader, error) {
	ring, other, err := ringsOf(period.Layout, period.Other)
	if err != nil {
		return pastReader{}, err
	}
	ctx, cancel := context.WithTimeout(e.Stopper.Context(), e.Process.timeout)
	defer cancel()
	var members []*member.Member
	for i, name := range ring.Names() {
		conn, err := e.Process.conns.member(ctx, e.record, format.TopologyMember{Number: ring.Number(i), Name: name})
		if err != nil {
			return pastReader{}, err
		}
		members = append(members, member.New(e.memberConfig(conn, name, i, member.NewStrays(ring, other, i))))
	}
	f, err := feed.Sealed(&feed.Config{
		Stopper: e.Stopper, Feeds: e.Feeds, Members: members, Home: e.home(), Ring: ring, Period: period.Period,
	}, period.Last, period.End)
	return pastReader{read.New(read.Config{
		Stopper: e.Stopper, Feeds: e.Feeds, Members: members, Home: e.home(), Ring: ring,
		Cache: member.NewStateCache(pastCacheEntries), CacheEntries: pastCacheEntries, MaxTxnOps: e.maxTxnOps,
	}), f}, err
}

// ringsOf returns the rings of a period. other is nil unless keys are moving.
func ringsOf(layout format.Layout, otherLayout *format.Layout) (ring, other *keyspace.Ring, err error) {
	ring, err = topology.LayoutRing(layout)
	if otherLayout != nil {
		var otherErr error
		other, otherErr = topology.LayoutRing(*otherLayout)
		err = errors.Join(err, otherErr)
	}
	return ring, other, err
}

// keepPast lowers the member revisions of a compaction to the ends of the periods
// that remain readable. Later member revisions may lack their keys.
func (e *Engine) keepPast(c compaction) {
	for _, period := range e.record.State().Past {
		for i := range c.memberRevs {
			if end, ok := period.End[e.ring.Number(i)]; ok && period.Last >= c.rev {
				c.memberRevs[i] = min(c.memberRevs[i], end)
			}
		}
	}
}
