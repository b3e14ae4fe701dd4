package translate_test

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/protobuf/proto"
	"pgregory.net/rapid"

	"github.com/metaetcd/metaetcd/internal/etcd/request"
	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/keyspace"
	"github.com/metaetcd/metaetcd/internal/kv/translate"
	"github.com/metaetcd/metaetcd/internal/log/mergedlog"
	"github.com/metaetcd/metaetcd/internal/testutil/etcdfake"
	"github.com/metaetcd/metaetcd/internal/testutil/kvtest"
)

// crossWorld is a set of members that feed a merged log, and a plain etcd as
// the reference. Stamps are the reference's revisions.
type crossWorld struct {
	t       *rapid.T
	ring    *keyspace.Ring
	members []*member
	streams [][]mergedlog.MemberRevision // undelivered, by member
	log     *mergedlog.Log
	epoch   int64
	ops     int // max-txn-ops

	plain  *etcdfake.Server
	kv     pb.KVClient // client of plain
	events []*mvccpb.Event
}

// newCrossWorld creates the members and imports the given keys, each with
// several earlier versions.
func newCrossWorld(t *rapid.T, slots int, imported ...string) *crossWorld {
	r, err := keyspace.NewRing([]string{"m0", "m1", "m2"}, slots, keyspace.Policy{})
	require.NoError(t, err)
	r = r.Numbered([]int{7, 1, 4}) // differ from the indexes
	w := &crossWorld{
		t: t, ring: r, epoch: 1, plain: etcdfake.New(9), streams: make([][]mergedlog.MemberRevision, 3),
		log: mergedlog.New(mergedlog.Config{Members: 3, Numbers: r.Numbers(0, 1, 2), SlotOf: r.Slot}),
		ops: rapid.SampledFrom([]int{20, 24, 40, 128}).Draw(t, "max-txn-ops"),
	}
	w.kv = w.plain.Client(nil)
	w.plain.Grant(append(manyLeases(), leases[2:]...)...)
	for i, key := range imported {
		for range i + 2 {
			w.plainRun(kvtest.PutTxn(key, "v"))
		}
	}
	began := w.plain.Revision()
	w.plain.Watch(func(_ int64, evs []*mvccpb.Event) { w.events = append(w.events, evs...) })
	for i := range w.streams {
		server := etcdfake.New(uint64(i) + 1)
		server.Grant(append(manyLeases(), leases[2:]...)...)
		m := &member{t: t, kv: server.Client(nil), ring: r}
		for s := range slots {
			m.put(string(format.SlotKey(s)), format.Number(0))
		}
		m.put(format.KeyLock, nil)
		for _, key := range imported {
			if r.MemberOf([]byte(key)) == i {
				m.importKV(w.truth()[key])
			}
		}
		m.put(format.KeyFence, format.Pair(1, began))
		m.put(format.KeyClock, format.ClockRecord{Epoch: 1, Highest: began}.Value())
		w.log.Open(i, mergedlog.MemberState{Rev: server.Revision(), Epoch: 1, Fence: began, Clock: began})
		server.Watch(func(rev int64, evs []*mvccpb.Event) {
			requireNoPutAndDelete(t, evs)
			w.streams[i] = append(w.streams[i], mergedlog.MemberRevision{Rev: rev, Events: evs})
		})
		w.members = append(w.members, m)
	}
	require.NoError(t, w.log.Start(began))
	return w
}

// manyLeases returns lease IDs in addition to those that random transactions
// use.
func manyLeases() (ids []int64) {
	for id := range int64(120) {
		ids = append(ids, 1000+id)
	}
	return ids
}

func (w *crossWorld) flag(what string) bool   { return rapid.Bool().Draw(w.t, what) }
func (w *crossWorld) rarely(what string) bool { return rapid.IntRange(0, 7).Draw(w.t, what) == 0 }

// deliver appends the members' new revisions to the log.
func (w *crossWorld) deliver() {
	for i, revs := range w.streams {
		require.NoError(w.t, w.log.Append(i, revs))
		w.streams[i] = nil
	}
}

// at returns the index of the member that applies p.
func (w *crossWorld) at(p format.DecidedPart) int {
	m, err := w.ring.Member(p.Member)
	require.NoError(w.t, err)
	return m
}

// stamp returns the reference's next revision.
func (w *crossWorld) stamp() int64 { return w.plain.Revision() + 1 }

// skip uses up a revision of the reference without changing its keys.
func (w *crossWorld) skip() (stamp int64) {
	stamp = w.stamp()
	w.plainRun(both(kvtest.PutTxn("x", ""), remove("x", "")))
	return stamp
}

// abandon marks an unused stamp as abandoned.
func (w *crossWorld) abandon(stamp int64) {
	w.members[0].put(format.KeyManifest, format.EncodeManifest(format.MarksOf(format.MarkAbandoned, stamp)...))
}

// truth returns the reference's keyspace.
func (w *crossWorld) truth() etcd {
	resp, err := w.kv.Range(context.Background(), &pb.RangeRequest{Key: []byte(format.FirstUserKey), RangeEnd: []byte{0}})
	require.NoError(w.t, err)
	e := etcd{}
	for _, kv := range resp.Kvs {
		e[string(kv.Key)] = kv
	}
	return e
}

// check compares the members' user keys with the reference.
func (w *crossWorld) check() {
	truth := w.truth()
	n := 0
	for i, m := range w.members {
		for key, kv := range m.users() {
			require.Equal(w.t, i, w.ring.MemberOf([]byte(key)), "%q is on the wrong member", key)
			require.True(w.t, proto.Equal(truth[key], kv), "%q is %v, want %v", key, kv, truth[key])
			n++
		}
	}
	require.Len(w.t, truth, n)
}

// protected returns a member's slot clocks, lock and fence, which a failed
// attempt must not change.
func (m *member) protected() string {
	s := fmt.Sprintf("lock %x fence %x", m.get(format.KeyLock, "").Kvs[0].Value, m.get(format.KeyFence, "").Kvs[0].Value)
	begin, end := format.SlotRange()
	for _, kv := range m.get(string(begin), string(end)).Kvs {
		s += fmt.Sprintf(" %x", kv.Value)
	}
	return s
}

func (w *crossWorld) all(of func(m *member) string) (out []string) {
	for _, m := range w.members {
		out = append(out, of(m))
	}
	return out
}

// fits checks req against etcd's operation limit. It also checks that no delete
// covers a key that req puts, so a stricter etcd would accept it too.
func (w *crossWorld) fits(req *pb.TxnRequest) *pb.TxnRequest {
	puts, deletes := changes(req.Success)
	for _, key := range puts {
		for _, d := range deletes {
			require.False(w.t, d.Contains(key), "%q is put and deleted by %v", key, req)
		}
	}
	if err := translate.ValidateTxn(req, w.ops); !errors.Is(err, translate.ErrReservedKey) {
		require.NoError(w.t, err, "%v", req)
	}
	return req
}

func changes(ops []*pb.RequestOp) (puts [][]byte, deletes []translate.Range) {
	for _, op := range ops {
		switch o := op.Request.(type) {
		case *pb.RequestOp_RequestPut:
			puts = append(puts, o.RequestPut.Key)
		case *pb.RequestOp_RequestDeleteRange:
			deletes = append(deletes, translate.Range{Key: o.RequestDeleteRange.Key, End: o.RequestDeleteRange.RangeEnd})
		case *pb.RequestOp_RequestTxn:
			p, d := changes(o.RequestTxn.Success)
			puts, deletes = append(puts, p...), append(deletes, d...)
		}
	}
	return puts, deletes
}

func (w *crossWorld) send(member int, req *pb.TxnRequest) *pb.TxnResponse {
	return w.members[member].send(w.fits(req))
}

// lockedTxn is a cross-member transaction that holds its locks.
type lockedTxn struct {
	w            *crossWorld
	plan         *translate.Plan
	participants []translate.Participant
	holder       format.Holder
	locked       []*translate.LockResult
}

// begin locks all participants of a transaction.
func (w *crossWorld) begin(req *pb.TxnRequest) *lockedTxn {
	x := &lockedTxn{w: w, plan: translate.NewPlan(req, w.ring)}
	x.participants = x.plan.Participants(w.ring, w.ops)
	x.holder = format.Holder{ID: format.NewTxnID(), Primary: w.ring.Number(x.participants[0].Member)}
	for i := range x.participants {
		if s := &x.participants[i]; s.Whole && w.flag("claim") {
			x.locked = append(x.locked, x.claim(s))
		} else {
			x.locked = append(x.locked, x.lock(s))
		}
		x.fillHeaders(&x.participants[i], x.locked[i].KeysOnly)
	}
	return x
}

// fillHeaders fills in the headers of pairs that were read without values.
func (x *lockedTxn) fillHeaders(s *translate.Participant, bare []*mvccpb.KeyValue) {
	users := x.w.members[s.Member].users()
	for _, kv := range bare {
		require.Empty(x.w.t, kv.Value)
		u := users[string(kv.Key)]
		kv.ModRevision, kv.CreateRevision, kv.Version, kv.Lease = u.ModRevision, u.CreateRevision, u.Version, u.Lease
	}
}

// lock locks a participant and checks that no other transaction can lock it.
func (x *lockedTxn) lock(s *translate.Participant) *translate.LockResult {
	w := x.w
	l, err := s.DecodeLock(w.epoch, w.send(s.Member, s.Lock(w.epoch, x.holder)))
	require.NoError(w.t, err)
	require.False(w.t, l.Rejected)
	before := w.members[s.Member].protected()
	other := format.Holder{ID: format.NewTxnID(), Primary: 2}
	rejected, err := s.DecodeLock(w.epoch, w.send(s.Member, s.Lock(w.epoch, other)))
	require.NoError(w.t, err)
	require.True(w.t, rejected.Rejected)
	require.Equal(w.t, s.Whole, rejected.Held)
	if s.Whole {
		require.Equal(w.t, x.holder.ID, rejected.Holder.ID)
	}
	require.Equal(w.t, before, w.members[s.Member].protected())
	return l
}

// dropStale deletes the attachment entries of absent keys, as a writer does
// after a range delete.
func (m *member) dropStale() {
	for _, kv := range m.get("\x00", format.FirstUserKey).Kvs {
		if format.KindOf(kv.Key) == format.KindAttached && m.state(string(format.AttachedTo(kv.Key))).KV == nil {
			m.send(kvtest.Txn(translate.PutManifest(), request.Delete(&pb.DeleteRangeRequest{Key: kv.Key})))
		}
	}
}

// claim locks a whole member while another transaction holds one of its slots,
// and reads the member once the slot is free.
func (x *lockedTxn) claim(s *translate.Participant) *translate.LockResult {
	w, m := x.w, x.w.members[s.Member]
	slot := string(format.SlotKey(w.ring.SlotsOf(s.Member)[0]))
	clock := m.get(slot, "").Kvs[0].Value
	m.put(slot, format.Holder{ID: format.NewTxnID()}.Value())
	manifest := m.get(format.KeyManifest, "").Kvs
	l, err := s.DecodeLock(w.epoch, w.send(s.Member, s.Lock(w.epoch, x.holder)))
	require.NoError(w.t, err)
	for _, kv := range manifest {
		require.Equal(w.t, kv.ModRevision, l.PrevManifest)
	}
	require.False(w.t, l.Rejected)
	read, err := s.DecodeRead(w.epoch, w.send(s.Member, s.Read(w.epoch, x.holder, true)))
	require.NoError(w.t, err)
	require.True(w.t, read.Rejected && read.Held && read.Holder.ID == x.holder.ID, "too early")
	again, err := s.DecodeLock(w.epoch, w.send(s.Member, s.Lock(w.epoch, format.Holder{ID: format.NewTxnID()})))
	require.NoError(w.t, err)
	require.True(w.t, again.Rejected && again.Holder.ID == x.holder.ID, "no other transaction may claim it")
	m.put(slot, clock)
	m.put(format.KeyLock, format.Holder{ID: format.NewTxnID()}.Value())
	read, err = s.DecodeRead(w.epoch, w.send(s.Member, s.Read(w.epoch, x.holder, w.flag("check slots"))))
	require.NoError(w.t, err)
	require.True(w.t, read.Rejected && read.Held && read.Holder.ID != x.holder.ID, "lost")
	m.put(format.KeyLock, x.holder.Value())
	l, err = s.DecodeRead(w.epoch, w.send(s.Member, s.Read(w.epoch, x.holder, w.flag("check slots"))))
	require.NoError(w.t, err)
	require.False(w.t, l.Rejected)
	return l
}

// unlock releases the locks as the writer does, restoring the previous state.
func (x *lockedTxn) unlock() {
	for i := range x.participants {
		s := &x.participants[i]
		require.True(x.w.t, x.w.send(s.Member, s.Unlock(x.holder, x.locked[i])).Succeeded)
		require.False(x.w.t, x.w.send(s.Member, s.Unlock(x.holder, x.locked[i])).Succeeded, "twice")
	}
}

// abort aborts the transaction and releases its locks as the resolver does.
func (x *lockedTxn) abort() {
	w := x.w
	x.writeAbortRecord()
	for _, s := range x.participants {
		hold := translate.HeldLocks{Holder: x.holder, Whole: s.Whole, Leases: s.Leases}
		for hold.Slots = range slices.Chunk(slices.Clone(s.Slots), translate.MaxCompares(w.ops)-1) {
			stamp := w.skip()
			require.False(w.t, w.send(s.Member, hold.Release(w.epoch+1, stamp, knownClosed, w.ops)).Succeeded, "in another epoch")
			require.True(w.t, w.send(s.Member, hold.Release(w.epoch, stamp, knownClosed, w.ops)).Succeeded)
			require.False(w.t, w.send(s.Member, hold.Release(w.epoch, stamp, knownClosed, w.ops)).Succeeded, "twice")
			clock := w.members[s.Member].clock()
			require.GreaterOrEqual(w.t, clock, stamp)
			for _, slot := range hold.Slots {
				require.Equal(w.t, format.Number(stamp), w.members[s.Member].get(string(format.SlotKey(slot)), "").Kvs[0].Value)
			}
		}
		if s.Whole {
			require.True(w.t, w.send(s.Member, hold.Release(w.epoch, 0, 0, w.ops)).Succeeded)
		}
		begin, end := format.AllHeldRange()
		require.Empty(w.t, w.members[s.Member].get(string(begin), string(end)).Kvs, "leases are held")
	}
}

// writeAbortRecord checks that an abort has no effect after a decision, and
// that no decision is possible after an abort.
func (x *lockedTxn) writeAbortRecord() {
	w, primary, key := x.w, x.participants[0].Member, format.TxnKey(x.holder.ID)
	w.send(primary, kvtest.Txn(kvtest.Put(key, format.Decision{Stamp: 9}.Value()), translate.PutManifest()))
	d, err := translate.DecodeAbort(w.send(primary, translate.AbortRequest(x.holder.ID, w.epoch)))
	require.NoError(w.t, err)
	require.EqualValues(w.t, 9, d.Stamp)
	w.send(primary, kvtest.Txn(request.Delete(&pb.DeleteRangeRequest{Key: key}), translate.PutManifest()))
	_, err = translate.DecodeAbort(w.send(primary, translate.AbortRequest(x.holder.ID, w.epoch+1)))
	require.ErrorAs(w.t, err, new(*translate.WrongEpochError))
	for range 2 {
		d, err = translate.DecodeAbort(w.send(primary, translate.AbortRequest(x.holder.ID, w.epoch)))
		require.NoError(w.t, err)
		require.Nil(w.t, d)
	}
	cross := x.plan.NewCross(w.ring, x.participants, x.locked)
	if run, writes, err := cross.Run(); err == nil && writes {
		x.tryDecide(run, cross, w.stamp(), w.epoch, translate.ErrLocksLost)
	}
}

// decide commits the transaction on its primary, sometimes after a fence or a
// new epoch has rejected a first attempt.
func (x *lockedTxn) decide(run *translate.Run, cross *translate.Cross) *translate.Decided {
	w := x.w
	if w.rarely("fence") {
		stamp := w.skip()
		for _, m := range w.members {
			m.put(format.KeyFence, format.Pair(w.epoch, stamp))
		}
		x.tryDecide(run, cross, stamp, w.epoch, translate.ErrStale)
	}
	if w.rarely("epoch") {
		stamp := w.skip()
		w.nextEpoch(stamp)
		var wrong *translate.WrongEpochError
		before := w.memberRevs()
		d, err := cross.Decide([]*translate.Run{run}, x.holder, stamp, w.epoch-1, knownClosed)
		require.NoError(w.t, err)
		require.ErrorAs(w.t, d.Decode(w.send(x.participants[0].Member, d.Txn)), &wrong)
		require.Equal(w.t, w.epoch, wrong.Epoch)
		require.Equal(w.t, before, w.memberRevs(), "a stamp of an old epoch must write nothing")
	}
	return x.tryDecide(run, cross, w.stamp(), w.epoch, nil)
}

// nextEpoch raises the members' epoch, as a clock rebuild does. On some members
// it also raises the fence.
func (w *crossWorld) nextEpoch(fence int64) {
	w.epoch++
	for _, m := range w.members {
		_, f := m.pair(format.KeyFence)
		if w.flag("fence as well") {
			f = max(f, fence)
		}
		m.put(format.KeyFence, format.Pair(w.epoch, f))
	}
}

func (w *crossWorld) memberRevs() []string {
	return w.all(func(m *member) string { return fmt.Sprint(m.get("\x00", "").Header.Revision) })
}

func (x *lockedTxn) tryDecide(run *translate.Run, cross *translate.Cross, stamp, epoch int64, want error) *translate.Decided {
	w := x.w
	d, err := cross.Decide([]*translate.Run{run}, x.holder, stamp, epoch, knownClosed)
	require.NoError(w.t, err)
	primary := w.members[x.participants[0].Member]
	require.ErrorIs(w.t, d.Decode(w.send(x.participants[0].Member, d.Txn)), want)
	if want == nil {
		if d.Parts == nil || w.at(d.Parts[0]) != x.participants[0].Member {
			x.requireApplied(&x.participants[0], stamp, epoch)
		} else {
			x.requireLocked(&x.participants[0])
		}
		var kept []format.DecidedPart
		for _, kv := range primary.get(string(format.TxnKey(x.holder.ID)), "").Kvs {
			decision, err := format.ParseDecision(kv.Value)
			require.NoError(w.t, err)
			require.Equal(w.t, stamp, decision.Stamp)
			kept = decision.Parts
		}
		require.Equal(w.t, d.Parts, kept)
		return d
	}
	clock := primary.clock()
	require.GreaterOrEqual(w.t, clock, stamp, "a rejection raises the clock")
	marks, _ := primary.marks(primary.get("\x00", "").Header.Revision)
	require.Contains(w.t, marks, stamp, "a rejection leaves its mark")
	return d
}

// requireApplied checks a participant's clock, fence and locks after its last
// part. decided is the epoch of the decision.
func (x *lockedTxn) requireApplied(s *translate.Participant, stamp, decided int64) {
	w, m := x.w, x.w.members[s.Member]
	clock := m.clock()
	require.GreaterOrEqual(w.t, clock, stamp)
	epoch, fence := m.pair(format.KeyFence)
	require.Equal(w.t, w.epoch, epoch)
	if s.Whole && epoch == decided {
		require.GreaterOrEqual(w.t, fence, stamp)
	}
	for _, slot := range s.Slots {
		require.Equal(w.t, format.Number(stamp), m.get(string(format.SlotKey(slot)), "").Kvs[0].Value)
	}
	require.Empty(w.t, m.get(format.KeyLock, "").Kvs[0].Value)
}

// requireLocked checks that no other transaction can lock a member between two
// parts. It also drops stale attachment entries, which may happen at any time.
func (x *lockedTxn) requireLocked(s *translate.Participant) {
	w := x.w
	w.members[s.Member].dropStale()
	l, err := s.DecodeLock(w.epoch, w.send(s.Member, s.Lock(w.epoch, format.Holder{ID: format.NewTxnID()})))
	require.NoError(w.t, err)
	require.True(w.t, l.Rejected)
}

// apply applies the remaining parts in random member order. It also sends parts
// twice and out of order.
func (x *lockedTxn) apply(d *translate.Decided) {
	w, epoch := x.w, x.w.epoch
	rest := slices.Clone(d.Parts)
	for len(rest) > 0 {
		require.Less(w.t, w.log.Closed(), d.Stamp, "a part is missing")
		i := rapid.IntRange(0, len(rest)-1).Draw(w.t, "next")
		m := w.at(rest[i])
		if w.rarely("late epoch") { // a decided part applies in any epoch
			w.nextEpoch(d.Stamp)
		}
		if first := slices.IndexFunc(rest, func(p format.DecidedPart) bool { return w.at(p) == m }); first < i {
			x.requireRejected(rest[i])
			continue
		}
		require.True(w.t, w.send(m, decidedTxn(w.t, rest[i])).Succeeded)
		s := &x.participants[slices.IndexFunc(x.participants, func(s translate.Participant) bool { return s.Member == m })]
		if slices.ContainsFunc(rest[i+1:], func(p format.DecidedPart) bool { return w.at(p) == m }) {
			x.requireLocked(s)
		} else {
			x.requireApplied(s, d.Stamp, epoch)
		}
		x.requireRejected(rest[i])
		rest = slices.Delete(rest, i, i+1)
		w.deliver()
	}
}

func decidedTxn(t require.TestingT, p format.DecidedPart) *pb.TxnRequest {
	req := &pb.TxnRequest{}
	require.NoError(t, proto.Unmarshal(p.Txn, req))
	return req
}

// requireRejected checks that a member rejects a part that is not its next.
func (x *lockedTxn) requireRejected(p format.DecidedPart) {
	w := x.w
	rev := w.members[w.at(p)].get("\x00", "").Header.Revision
	require.False(w.t, w.send(w.at(p), decidedTxn(w.t, p)).Succeeded, "applied twice, or too early")
	require.Equal(w.t, rev, w.members[w.at(p)].get("\x00", "").Header.Revision)
}
