package history

import (
	"context"
	"fmt"
	"math"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"

	"github.com/metaetcd/metaetcd/internal/bridge"
	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/keyspace"
	"github.com/metaetcd/metaetcd/internal/log/mergedlog"
	"github.com/metaetcd/metaetcd/internal/testutil/etcdfake"
	"github.com/metaetcd/metaetcd/internal/testutil/kvtest"
	"github.com/metaetcd/metaetcd/internal/testutil/logmodel"
)

// watchedRanges records what a member is asked to watch.
type watchedRanges struct {
	Member
	mu     sync.Mutex
	ranges []keyspace.Range
}

func (w *watchedRanges) record(keys keyspace.Range) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.ranges = append(w.ranges, keys)
}

func (w *watchedRanges) Watch(ctx context.Context, from int64, prevKV bool, fn func(mergedlog.MemberRevision) (bool, error)) error {
	w.record(keyspace.From(anyKey))
	return w.Member.Watch(ctx, from, prevKV, fn)
}

func (w *watchedRanges) WatchRange(
	ctx context.Context, keys keyspace.Range, from int64, prevKV bool, fn func(mergedlog.MemberRevision) (bool, error),
) error {
	w.record(keys)
	return w.Member.WatchRange(ctx, keys, from, prevKV, fn)
}

func TestReplayWatchesNoOtherValues(t *testing.T) {
	own, other := logmodel.Key(0, 0), logmodel.Key(0, 2)
	for _, writes := range []int{0, maxFills, 5 * maxFills} {
		p := directed(t, 1, func(w *historyModel) {
			for i := range 200 {
				key := other
				if i%2 == 0 && i/2 < writes {
					key = own
				}
				w.Clock++
				c := w.members[0].Begin()
				c.Put(key, w.Clock)
				c.Commit()
			}
		}, func(*historyModel) {})
		m := &watchedRanges{Member: p.h.members[0].Member}
		p.h.members[0].Member = m
		require.NoError(t, p.checkQuery(t.Context(), query{key: []byte(own), end: []byte(other), to: p.log.Closed()}))
		watched := keyspace.SetOf(m.ranges...)
		require.False(t, watched.Contains([]byte(other)), "%d writes", writes)
		require.Equal(t, writes > maxFills, watched.Contains([]byte(own)), "%d writes", writes)
	}
}

// slowPoints is a member whose point reads take a second.
type slowPoints struct{ Member }

func (s slowPoints) Point(ctx context.Context, rev int64, key []byte) (*mvccpb.KeyValue, error) {
	time.Sleep(time.Second)
	return s.Member.Point(ctx, rev, key)
}

func TestReplayFillsItsEventsTogether(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p := directed(t, 1, puts(maxFills/2), func(*historyModel) {})
		p.h.pageBytes = pageBytes
		p.h.members[0].Member = slowPoints{p.h.members[0].Member}
		began := time.Now()
		q := query{key: []byte(logmodel.Key(0, 0)), end: []byte(logmodel.Key(0, 3)), to: p.log.Closed()}
		require.NoError(t, p.checkQuery(t.Context(), q))
		require.Equal(t, 2*time.Second, time.Since(began), "one round trip for the values, and one for the previous values")
	})
}

// slowRanges is a member whose reads of ranges take a second.
type slowRanges struct{ Member }

func (s slowRanges) Range(ctx context.Context, rev int64, keys keyspace.Range) ([]*mvccpb.KeyValue, error) {
	time.Sleep(time.Second)
	return s.Member.Range(ctx, rev, keys)
}

func TestReplayLoadsOneRangeDeleteAtATime(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const deletes = 4
		p := directed(t, 1, func(w *historyModel) {
			for i := range 2 * deletes {
				w.Clock++
				c := w.members[0].Begin()
				if i%2 == 0 {
					c.Put(logmodel.Key(0, 0), w.Clock)
				} else {
					c.DelRange(0, 1, w.Clock)
				}
				c.Commit()
			}
		}, func(*historyModel) {})
		p.h.pageBytes = pageBytes
		p.h.members[0].Member = slowRanges{p.h.members[0].Member}
		began := time.Now()
		q := query{key: []byte(logmodel.Key(0, 0)), end: []byte(logmodel.Key(0, 3)), to: p.log.Closed()}
		require.NoError(t, p.checkQuery(t.Context(), q))
		require.Equal(t, deletes*2*time.Second, time.Since(began), "each delete reads the range before and after it")
	})
}

func TestReadersOfManyRangesShareFewWatches(t *testing.T) {
	onSharedHistory(t, func(t *testing.T, h *History, _ *countedWatches) {
		p := h.members[0]
		for i := range 100 {
			scope := keyspace.Prefix(fmt.Appendf(nil, "%d/", i))
			w := p.join(t.Context(), scope, 5, 100)
			defer p.leave(w)
			require.True(t, w.scope.Includes(scope))
		}
		require.Len(t, p.watches.all, maxScopes+1)
	})
}

func TestScopedWatchGetsAllEventsWhereManifestsAreNotEnough(t *testing.T) {
	manifest := func(names ...format.Name) *pb.RequestOp {
		return kvtest.Put(format.KeyManifest, string(format.EncodeManifest(format.Mark{Stamp: 5, Kind: format.MarkExclusive, Names: names})))
	}
	put := format.Name{Touch: format.TouchPut, Key: []byte("k")}
	ordinary := kvtest.Txn(manifest(put), kvtest.Put("k", "v"))
	twice := kvtest.Txn(manifest(format.Name{Touch: format.TouchDelete, Key: []byte("a"), End: []byte{0}}, put), kvtest.Put("k", "v"))
	for name, txns := range map[string][]*pb.TxnRequest{
		"foreign write":      {ordinary, kvtest.PutTxn("k", "v"), ordinary},
		"last foreign write": {ordinary, kvtest.PutTxn("k", "v")},
		"deleted and put":    {ordinary, twice},
	} {
		synctest.Test(t, func(t *testing.T) {
			s := etcdfake.New(1)
			s.KeepHistory()
			for _, txn := range txns {
				_, err := s.Client(nil).Txn(t.Context(), txn)
				require.NoError(t, err)
			}
			p := &memberHistory{Member: NewMember(s.Client(nil), bridge.WatchClient(s.WatchServer()), nil)}
			ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
			defer cancel()
			scoped := map[int64]bool{}
			require.NoError(t, p.watchScope(ctx, noValues, 2, true, func(r mergedlog.MemberRevision) (bool, error) {
				scoped[r.Rev] = r.Scoped
				return r.Rev < 3, nil
			}), name)
			require.Equal(t, map[int64]bool{2: true, 3: false}, scoped, name)
		})
	}
}

// skipping is a member whose first watches leave out one revision.
type skipping struct {
	Member
	rev   int64
	times int
}

func (s *skipping) Watch(ctx context.Context, from int64, prevKV bool, fn func(mergedlog.MemberRevision) (bool, error)) error {
	return s.Member.Watch(ctx, from, prevKV, func(r mergedlog.MemberRevision) (bool, error) {
		if r.Rev == s.rev && s.times > 0 {
			s.times--
			return true, nil
		}
		return fn(r)
	})
}

func TestReplayNeverAcceptsASkippedRevision(t *testing.T) {
	for times, want := range map[int]error{1: nil, math.MaxInt: new(CompactedError)} {
		p := directed(t, 1, func(*historyModel) {}, putsOfOneKey(10))
		m := p.h.members[0]
		m.Member = &skipping{Member: m.Member, rev: p.members[0].rev() - 5, times: times}
		var events int
		err := p.h.Replay(t.Context(), everything, p.log.Began(0)+1, p.log.Closed(), func(evs []*mergedlog.Event) error {
			events += len(evs)
			return nil
		})
		require.IsType(t, want, err)
		require.Equal(t, err == nil, events == 10, "%d events", events)
	}
}
