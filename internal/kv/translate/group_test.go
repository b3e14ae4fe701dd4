package translate_test

import (
	"fmt"
	"math"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"pgregory.net/rapid"

	"github.com/metaetcd/metaetcd/internal/etcd/request"
	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/keyspace"
	"github.com/metaetcd/metaetcd/internal/kv/translate"
	"github.com/metaetcd/metaetcd/internal/testutil/kvtest"
)

// Transactions that share a decision yield the same state, responses and events
// as a single etcd that runs them in order, whether their primary is locked or
// pinned.
func TestPlanGroupsMatchEtcd(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		w := newCrossWorld(t, 8, "b", "e")
		for range rapid.IntRange(1, 6).Draw(t, "decisions") {
			group, whole := translate.NewPlanGroup(w.ring, w.ops), w.flag("whole members")
			if whole {
				group = translate.NewLargePlanGroup(w.ring, w.ops)
			}
			for range rapid.IntRange(1, 6).Draw(t, "transactions") {
				if req := w.draw(); req != nil {
					if p := translate.NewPlan(req, w.ring); p.Groupable() && (whole || !p.Exclusive()) {
						group.Add(p)
					}
				}
			}
			if len(group.Plans) > 0 {
				w.runGroup(group, whole)
				w.check()
			}
		}
	})
}

// beginGroup locks a group's participants. It sometimes pins the primary
// instead of locking it.
func (w *crossWorld) beginGroup(group *translate.PlanGroup, whole bool) *lockedTxn {
	x := &lockedTxn{w: w, plan: group.Plan()}
	x.participants = x.plan.Participants(w.ring, w.ops)
	x.participants[0].Pinned = !whole && len(x.plan.Leases) == 0 && w.flag("pinned")
	x.holder = format.Holder{ID: format.NewTxnID(), Primary: w.ring.Number(x.participants[0].Member)}
	for i := range x.participants {
		s := &x.participants[i]
		require.True(w.t, whole || !s.Whole)
		if whole && w.flag("whole") {
			s.Whole, s.Slots = true, nil
		}
		if !s.Pinned {
			x.locked = append(x.locked, x.lock(s))
			x.fillHeaders(s, x.locked[i].KeysOnly)
			continue
		}
		var states []translate.State
		for _, k := range s.Keys {
			states = append(states, w.members[s.Member].state(string(k)))
		}
		x.locked = append(x.locked, s.Pin(states))
	}
	return x
}

func (w *crossWorld) runGroup(group *translate.PlanGroup, whole bool) {
	x := w.beginGroup(group, whole)
	cross := x.plan.NewCross(w.ring, x.participants, x.locked)
	var plans []*translate.Plan
	var runs []*translate.Run
	for _, p := range group.Plans {
		run, err := p.Evaluate(cross)
		require.NoError(w.t, err, "a simple transaction cannot fail")
		require.False(w.t, run.NeedsRounds())
		if cross.Writes(run) {
			plans, runs = append(plans, p), append(runs, run)
		}
	}
	defer w.closeGaps()
	if len(runs) == 0 {
		x.unlockUnpinned()
		return
	}
	if x.participants[0].Pinned && w.rarely("changed") {
		x.changePinnedSlot(cross, runs)
	}
	first := w.stamp()
	d, err := cross.Decide(runs, x.holder, first, w.epoch, knownClosed)
	require.NoError(w.t, err)
	require.NoError(w.t, d.Decode(w.send(x.participants[0].Member, d.Txn)))
	w.deliver()
	for _, p := range d.Parts {
		require.Less(w.t, w.log.Closed(), first, "a part is missing")
		for range 2 {
			w.send(w.at(p), decidedTxn(w.t, p))
		}
		w.deliver()
	}
	for i, p := range plans {
		want := w.plainRun(p.Req)
		stamp := first + int64(i)
		require.Equal(w.t, stamp, w.plain.Revision())
		w.compareResponses(&lockedTxn{w: w, plan: p}, runs[i], &translate.Decided{Stamp: stamp, Results: d.Results[i : i+1]}, want)
		evs, _, err := w.log.Since(stamp, 1)
		require.NoError(w.t, err)
		require.Equal(w.t, plainEvents(w.events), logEvents(evs), "%v", p.Req)
	}
	require.Equal(w.t, w.plain.Revision(), w.log.Closed())
}

// changePinnedSlot changes a slot on the pinned primary and checks that the
// decision fails.
func (x *lockedTxn) changePinnedSlot(cross *translate.Cross, runs []*translate.Run) {
	w, s := x.w, x.participants[0]
	m, slot := w.members[s.Member], string(format.SlotKey(s.Slots[0]))
	clock := slices.Clone(m.get(slot, "").Kvs[0].Value)
	m.put(slot, format.Number(math.MaxInt64-1))
	d, err := cross.Decide(runs[:1], x.holder, w.skip(), w.epoch, knownClosed)
	require.NoError(w.t, err)
	require.ErrorIs(w.t, d.Decode(w.send(s.Member, d.Txn)), translate.ErrLocksLost)
	m.put(slot, clock)
}

// unlockUnpinned unlocks all participants that are not pinned.
func (x *lockedTxn) unlockUnpinned() {
	for i := range x.participants {
		if s := &x.participants[i]; !s.Pinned {
			require.True(x.w.t, x.w.send(s.Member, s.Unlock(x.holder, x.locked[i])).Succeeded)
		}
	}
}

// A group rejects a plan that shares a key with it or exceeds the limits of a
// member or a request.
func TestPlanGroupLimits(t *testing.T) {
	r, err := keyspace.NewRing([]string{"a", "b"}, 64, keyspace.Policy{})
	require.NoError(t, err)
	plan := func(keys ...string) *translate.Plan {
		var puts []*pb.RequestOp
		for _, k := range keys {
			puts = append(puts, putOp(k, 0))
		}
		return translate.NewPlan(&pb.TxnRequest{Success: puts}, r)
	}
	c := translate.NewPlanGroup(r, 128)
	require.True(t, c.Add(plan("k1", "k2")))
	require.False(t, c.Add(plan("k2", "k3")))
	require.True(t, c.Add(plan("k3")))
	var many []string
	for i := range 100 {
		many = append(many, fmt.Sprint("many", i))
	}
	require.False(t, c.Add(plan(many...)))
	large := plan("large")
	large.Req.Success[0].GetRequestPut().Value = make([]byte, 300<<10)
	require.False(t, c.Add(large))
	require.True(t, c.Add(plan("k4")))
	require.Len(t, c.Plans, 3)
	for _, s := range c.Plan().Participants(r, 128) {
		require.False(t, s.Whole)
	}
}

func TestPlanGroupTakesSeparateRanges(t *testing.T) {
	r, err := keyspace.NewRing([]string{"a", "b"}, 64, keyspace.Policy{})
	require.NoError(t, err)
	c := translate.NewLargePlanGroup(r, 128)
	add := func(key, end string) bool { return c.Add(translate.NewPlan(kvtest.DeleteTxn(key, end), r)) }
	require.True(t, add("b", "d"))
	require.False(t, add("c", "e"), "the ranges overlap")
	require.False(t, add("c", ""), "the key is in a range")
	require.True(t, add("f", ""))
	require.False(t, add("d", "g"), "the range has a key")
	require.True(t, add("d", "f"))
	for _, read := range c.Plan().Participants(r, 128)[0].ReadsAt(1) {
		require.Equal(t, len(read.RangeEnd) > 0, read.CountOnly)
	}
}

// Each case is checked in both orders, because the rule is symmetric.
func TestNoPlanOfAGroupWritesWhatAnotherTouches(t *testing.T) {
	r, err := keyspace.NewRing([]string{"a", "b"}, 64, keyspace.Policy{})
	require.NoError(t, err)
	compare := func(key, end string) *pb.TxnRequest {
		return &pb.TxnRequest{Compare: []*pb.Compare{{Key: []byte(key), RangeEnd: []byte(end)}}}
	}
	orElse := func(req *pb.TxnRequest) *pb.TxnRequest {
		return &pb.TxnRequest{Failure: []*pb.RequestOp{request.Txn(req)}}
	}
	put := func(key string) *pb.TxnRequest { return kvtest.PutTxn(key, "v") }
	for name, c := range map[string]struct {
		a, b  *pb.TxnRequest
		share bool
	}{
		"both compare a key":                 {compare("c", ""), compare("c", ""), true},
		"both compare a range":               {compare("b", "d"), compare("c", "e"), true},
		"a key of a compared range":          {compare("b", "d"), compare("c", ""), true},
		"a put at a compared range's end":    {compare("b", "d"), put("d"), true},
		"a delete after a compared range":    {compare("b", "d"), kvtest.DeleteTxn("d", "\x00"), true},
		"a put of a compared key":            {compare("c", ""), put("c"), false},
		"a put into a compared range":        {compare("b", "d"), put("b"), false},
		"a put into an unbounded range":      {compare("b", "\x00"), put("z"), false},
		"a delete from a compared range":     {compare("b", "d"), kvtest.DeleteTxn("c", ""), false},
		"a range delete of a compared key":   {compare("c", ""), kvtest.DeleteTxn("b", "d"), false},
		"a compared and a deleted range":     {compare("c", "e"), kvtest.DeleteTxn("b", "d"), false},
		"a put into a deleted range":         {put("c"), kvtest.DeleteTxn("b", "d"), false},
		"both in a nested branch of an Else": {orElse(compare("b", "d")), orElse(put("c")), false},
	} {
		for _, pair := range [][2]*pb.TxnRequest{{c.a, c.b}, {c.b, c.a}} {
			group := translate.NewLargePlanGroup(r, 128)
			require.True(t, group.Add(translate.NewPlan(pair[0], r)), name)
			require.Equal(t, c.share, group.Add(translate.NewPlan(pair[1], r)), name)
		}
	}
}
