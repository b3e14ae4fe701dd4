package roundtrips

import (
	"bytes"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"runtime/pprof"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/metaetcd/metaetcd/internal/format"
)

const (
	// A request may take boundTrips round trips to the slowest healthy cluster, each with a
	// commit. Most need under ten, but the workers compete for locks.
	boundTrips = 100
	// detection is added for the timeouts that notice a fault, or its end.
	detection = 15 * time.Second

	anyProcess = -1
)

// request is something that must finish: a call, a watch event, or the deletion of a lease's
// key. Its fields say what it needs besides the coordinator.
type request struct {
	name    string
	process int

	reads, compares, writes []span
	// everyMember reports whether the response may have to say that a lease has ended.
	// It may be nil.
	everyMember func() bool
	// reap says that it waits for a lease's other keys and holds, wherever they are.
	reap bool

	began time.Time
	since time.Time   // when it began, or was last excused; only the judge changes it
	hurt  atomic.Bool // it has been excused, so it may fail
}

// span is a key, or a range if it has an end.
type span struct{ key, end []byte }

// ledger has the requests that have not finished.
type ledger struct {
	answers atomic.Int64

	mu   sync.Mutex
	open map[*request]struct{}
	// entangled has a bit for each member that has shared a two-phase commit with the
	// member of the fault.
	entangled uint
}

func (l *ledger) snapshot() (open []*request, entangled uint) {
	l.mu.Lock()
	defer l.mu.Unlock()
	return slices.Collect(maps.Keys(l.open)), l.entangled
}

func (l *ledger) restartClocks() {
	l.mu.Lock()
	defer l.mu.Unlock()
	for r := range l.open {
		r.since = time.Now()
	}
}

// track runs a request, and reports whether it has succeeded. Only an excused request may fail.
func (tr *trial) track(r *request, call func() error) bool {
	l := &tr.ledger
	r.began = time.Now()
	r.since = r.began
	r.hurt.Store(tr.needsWhatFails(r))
	l.mu.Lock()
	l.open[r] = struct{}{}
	l.entangled |= tr.entangles(r)
	l.mu.Unlock()

	err := call()

	l.answers.Add(1)
	l.mu.Lock()
	delete(l.open, r)
	l.mu.Unlock()
	if err == nil {
		return true
	}
	if tr.ctx.Err() == nil && !r.hurt.Load() && !tr.needsWhatFails(r) {
		tr.t.Errorf("%s has failed: %v", r, err)
	}
	time.Sleep(tr.sites[0].roundTrip) // An error can take no time, and the worker's loop would stop the clock.
	return false
}

func (r *request) String() string {
	return fmt.Sprintf("%s of process %d (reads %s, compares %s, writes %s)", r.name, r.process, r.reads, r.compares, r.writes)
}

func (s span) String() string { return string(s.key) }

func (s span) isRange() bool { return len(s.end) > 0 }

func (tr *trial) membersOf(spans ...[]span) (members []int) {
	for _, s := range slices.Concat(spans...) {
		members = append(members, tr.ring.MembersOf(s.key, s.end)...)
	}
	slices.Sort(members)
	return slices.Compact(members)
}

// needsWhatFails is the table's column "Needs".
func (tr *trial) needsWhatFails(r *request) bool {
	if !tr.faulty.Load() {
		return false
	}
	f := tr.fault
	// A reap skips only members that are down or full.
	needsAll := (r.everyMember != nil && r.everyMember()) || (r.reap && f.kind == memberSlow)
	switch f.kind {
	case clusterHangs, clusterRefuses, memberSlow:
		return needsAll || f.cluster == tr.coordinator() || slices.Contains(tr.membersOf(r.reads, r.compares, r.writes), f.cluster)
	case memberFull:
		return needsAll || slices.Contains(tr.membersOf(r.compares, r.writes), f.cluster)
	case processCutOff:
		return r.process == f.process || tr.processes == 1
	default:
		return false
	}
}

// entangles returns the members of a request that writes on several, if the fault's member is
// among them. No other request excuses a lock.
func (tr *trial) entangles(r *request) (members uint) {
	all := tr.membersOf(r.compares, r.writes)
	if len(tr.membersOf(r.writes)) > 1 && slices.Contains(all, tr.fault.cluster) {
		for _, m := range all {
			members |= 1 << m
		}
	}
	return members
}

// lockedSlot is a slot of a member, or wholeMember.
type lockedSlot struct{ member, slot int }

const wholeMember = -1

// strandedLocks reads from the members which locks of writes to several members cannot be
// released before the fault ends.
func (tr *trial) strandedLocks(entangled uint) (locks []lockedSlot) {
	f := tr.fault
	if !tr.faulty.Load() || !slices.Contains([]faultKind{clusterHangs, clusterRefuses, memberSlow, memberFull}, f.kind) {
		return nil
	}
	for m := range tr.coordinator() {
		if entangled&(1<<m) == 0 {
			continue
		}
		for slot, holder := range tr.locksOn(m) {
			switch {
			case m == f.cluster: // A full member takes neither the part nor a fence.
				locks = append(locks, lockedSlot{m, wholeMember})
			case holder.Primary == tr.ring.Number(f.cluster):
				locks = append(locks, lockedSlot{m, slot})
			}
		}
	}
	return locks
}

func (tr *trial) locksOn(member int) map[int]format.Holder {
	locks := map[int]format.Holder{}
	slots, slotsEnd := format.SlotRange()
	for _, records := range []span{{key: []byte(format.KeyLock)}, {slots, slotsEnd}} {
		resp, err := tr.clusters[member].Server.Range(tr.ctx, &pb.RangeRequest{Key: records.key, RangeEnd: records.end, Serializable: true})
		require.NoError(tr.t, err)
		for _, kv := range resp.Kvs {
			holder, held, err := format.ParseHolder(kv.Value)
			switch {
			case err != nil:
				tr.t.Fatal(err)
			case held && records.isRange():
				locks[format.SlotOf(kv.Key)] = holder
			case held:
				locks[wholeMember] = holder
			}
		}
	}
	return locks
}

// meetsLock is the table's column "Also waits for".
func (tr *trial) meetsLock(r *request, locks []lockedSlot) bool {
	for _, s := range slices.Concat(r.reads, r.compares, r.writes) {
		for _, l := range locks {
			inSlot := s.isRange() || l.slot == wholeMember || l.slot == tr.ring.Slot(s.key)
			if r.reap || (inSlot && slices.Contains(tr.ring.MembersOf(s.key, s.end), l.member)) {
				return true
			}
		}
	}
	return false
}

// bound returns how long a request may take without an excuse.
func (tr *trial) bound() time.Duration {
	var trip time.Duration
	for _, at := range tr.sites {
		trip = max(trip, at.roundTrip+at.commit+slices.Max(tr.detours))
	}
	if tr.faulty.Load() && tr.fault.kind == membersSlow {
		trip += slowCommit
	}
	return boundTrips*trip + detection
}

// judge returns once each request that begins within the window has finished, or has an
// excuse. It ends the test if any request exceeds the bound.
func (tr *trial) judge(phase string, window time.Duration) {
	end := time.Now().Add(window)
	var longest time.Duration
	var slowest *request
	for waiting := true; waiting; {
		time.Sleep(500 * time.Millisecond)
		waiting = time.Now().Before(end)
		for _, r := range tr.unexcused() {
			waiting = waiting || r.began.Before(end)
			if waited := time.Since(r.since); waited > longest {
				longest = waited
				slowest = r
			}
		}
		if longest > tr.bound() {
			tr.t.Errorf("%s, %s has not finished in %v", phase, slowest, longest)
		}
		if tr.t.Failed() {
			tr.explain()
			tr.t.FailNow()
		}
	}
	tr.t.Logf("%s, the longest wait was %.2f of the bound: %v for %v", phase, longest.Seconds()/tr.bound().Seconds(), longest, slowest)
}

// unexcused returns the open requests that have no excuse now, and restarts the others' clocks.
func (tr *trial) unexcused() []*request {
	open, entangled := tr.ledger.snapshot()
	locks := tr.strandedLocks(entangled)
	return slices.DeleteFunc(open, func(r *request) bool {
		excused := tr.needsWhatFails(r) || tr.meetsLock(r, locks)
		if excused {
			r.since = time.Now()
			r.hurt.Store(true)
		}
		return excused
	})
}

// explain logs the state in which a trial has failed. go test -artifacts keeps its goroutines.
func (tr *trial) explain() {
	for _, r := range tr.unexcused() {
		if waited := time.Since(r.since); waited > tr.bound()/2 {
			tr.t.Logf("waiting for %v: %s", waited.Round(time.Second), r)
		}
	}
	for m := range tr.coordinator() {
		for slot, holder := range tr.locksOn(m) {
			tr.t.Logf("slot %d of %s is locked for %v, with primary %d", slot, memberName(m), holder.TTL, holder.Primary)
		}
	}
	tr.t.Log("logged: ", tr.logSummary())
	var stacks bytes.Buffer
	require.NoError(tr.t, pprof.Lookup("goroutine").WriteTo(&stacks, 1))
	require.NoError(tr.t, os.WriteFile(filepath.Join(tr.t.ArtifactDir(), "goroutines.txt"), stacks.Bytes(), 0o600))
}
