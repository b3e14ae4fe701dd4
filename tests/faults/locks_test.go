package faults

import (
	"context"
	"fmt"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/api/v3/mvccpb"

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/metaetcdtest"
	"github.com/metaetcd/metaetcd/tests/internal/phase"
	"github.com/metaetcd/metaetcd/tests/internal/workload"
)

const (
	// minLockTTL is the shortest time before another process takes a lock.
	minLockTTL = 100 * time.Millisecond
	// jitter keeps processes from resolving the same transaction at once.
	jitter = 100 * time.Millisecond
	// lockSlack is how long a dead writer's lock may outlive the grace period.
	lockSlack = time.Second
	// resolveRequests is how many sequential requests it may take to resolve a
	// transaction, including those queued ahead of it: a crash interrupts a
	// dozen at once. Each is allowed the machine's current request latency.
	resolveRequests = 20
)

// lockWatcher watches the locks on the members directly, bypassing metaetcd and
// the injected faults.
type lockWatcher struct {
	t       *testing.T
	bench   *fixture
	members []*metaetcdtest.Node
	direct  []*clientv3.Client
	stop    func()
	machine func() [][]workload.Span // baseline requests that bypass metaetcd

	mu       sync.Mutex
	held     map[string]*lockSpan // by member and record
	done     []lockSpan
	grace    time.Duration // the longest grace period of any process
	excluded []workload.Span
}

// lockSpan is the lifetime of one lock.
type lockSpan struct {
	where string
	by    string // the record's value
	workload.Span
}

// watchLocks starts a lockWatcher.
func (b *fixture) watchLocks() *lockWatcher {
	b.t.Helper()
	w := &lockWatcher{t: b.t, bench: b, members: b.cluster.Members, held: map[string]*lockSpan{}, machine: b.readDirectly()}
	ctx, cancel := context.WithCancel(context.Background())
	var wg sync.WaitGroup
	w.stop = func() { cancel(); wg.Wait() }
	b.t.Cleanup(w.stop)
	for _, m := range w.members {
		cli := m.DirectClient(b.t)
		w.direct = append(w.direct, cli)
		now, err := cli.Get(ctx, format.KeyLock)
		require.NoError(b.t, err)
		_, end := format.SlotRange()
		changes := cli.Watch(ctx, format.KeyLock, clientv3.WithRange(string(end)), clientv3.WithRev(now.Header.Revision+1))
		wg.Go(func() { w.follow(m.Name(), changes) })
	}
	processes := slices.Clone(b.processes)
	wg.Go(func() {
		for ctx.Err() == nil {
			for _, p := range processes {
				g := p.grace()
				w.mu.Lock()
				w.grace = max(w.grace, g)
				w.mu.Unlock()
			}
			select {
			case <-time.After(2 * pace):
			case <-ctx.Done():
			}
		}
	})
	return w
}

// follow records the changes to a member's locks.
func (w *lockWatcher) follow(member string, changes clientv3.WatchChan) {
	for resp := range changes {
		now := time.Now()
		w.mu.Lock()
		for _, ev := range resp.Events {
			if k := format.KindOf(ev.Kv.Key); k == format.KindLock || k == format.KindSlot {
				w.change(fmt.Sprintf("%s %q", member, ev.Kv.Key), string(ev.Kv.Value), now)
			}
		}
		w.mu.Unlock()
	}
}

func (w *lockWatcher) change(where, value string, now time.Time) {
	h := w.held[where]
	if h != nil && h.by != value {
		h.End = now
		w.done = append(w.done, *h)
		delete(w.held, where)
		h = nil
	}
	if h == nil && phase.IsLocked([]byte(value)) {
		w.held[where] = &lockSpan{where: where, by: value, Span: workload.Span{Begin: now}}
	}
}

// exclude runs a fault that prevents unlocking, and excludes its duration from
// the ages of locks.
func (w *lockWatcher) exclude(unavailable func()) {
	s := workload.Span{Begin: time.Now()}
	unavailable()
	s.End = time.Now()
	w.mu.Lock()
	defer w.mu.Unlock()
	w.excluded = append(w.excluded, s)
}

// age returns how long a lock was held outside the excluded spans.
func (w *lockWatcher) age(h lockSpan) time.Duration {
	age := h.Took()
	for _, s := range w.excluded {
		begin, end := s.Begin, s.End
		if begin.Before(h.Begin) {
			begin = h.Begin
		}
		if end.After(h.End) {
			end = h.End
		}
		age -= max(end.Sub(begin), 0)
	}
	return age
}

// lockTTL returns how long other processes wait before they take a lock.
func (w *lockWatcher) lockTTL(h lockSpan) time.Duration {
	holder, held, err := format.ParseHolder([]byte(h.by))
	require.NoError(w.t, err)
	require.True(w.t, held)
	return max(holder.TTL, w.grace) + jitter
}

// requireReleased requires that no lock long outlived the grace period, that no
// lock remains, and that no decision remains once a new process has started.
func (w *lockWatcher) requireReleased() {
	w.t.Helper()
	require.Eventually(w.t, func() bool { return w.nothingLeft(format.KindLock) }, workload.Timeout, pace, "locks are left")
	w.bench.open()
	require.Eventually(w.t, func() bool { return w.nothingLeft(format.KindTxn) }, workload.Timeout, pace, "decisions are left")
	w.stop()
	machine := w.machine()
	var ages []time.Duration
	slow := 0
	for _, h := range w.done {
		age := w.age(h)
		ages = append(ages, age)
		if age >= minLockTTL {
			slow++
		}
		require.Less(w.t, age, w.lockTTL(h)+lockSlack+resolveRequests*slowest(machine, h.Span), "%s was held by %x for %s", h.where, h.by, h.Took())
	}
	require.NotEmpty(w.t, ages, "no lock was taken: the test missed the case it targets")
	w.t.Logf("%d locks, held for %s (median), %s (99 %%), %s (worst); %d for longer than %s; the longest grace was %s", len(ages),
		median(ages), quantile(ages, 0.99), slices.Max(ages), slow, minLockTTL, w.grace)
}

// slowest returns the duration of the longest request that overlaps a span.
func slowest(machine [][]workload.Span, in workload.Span) time.Duration {
	var longest time.Duration
	for _, s := range slices.Concat(machine...) {
		if s.Begin.Before(in.End) && s.End.After(in.Begin) {
			longest = max(longest, s.Took())
		}
	}
	return longest
}

// nothingLeft reports whether the members have no locks and, for KindTxn, no
// decisions.
func (w *lockWatcher) nothingLeft(kind format.KeyKind) bool {
	w.mu.Lock()
	watched := len(w.held)
	w.mu.Unlock()
	return watched == 0 && !slices.ContainsFunc(w.direct, func(m *clientv3.Client) bool { return w.has(m, kind) })
}

// isDecision reports whether kv is a decision and not an abort record. Abort
// records stay until the next epoch.
func isDecision(kv *mvccpb.KeyValue) bool {
	if format.KindOf(kv.Key) != format.KindTxn {
		return false
	}
	d, err := format.ParseDecision(kv.Value)
	return err != nil || !d.Aborted
}

func (w *lockWatcher) has(member *clientv3.Client, kind format.KeyKind) bool {
	slots, slotsEnd := format.SlotRange()
	txns, txnsEnd := format.TxnRange()
	resp, err := member.Txn(w.t.Context()).Then(
		clientv3.OpGet(format.KeyLock),
		clientv3.OpGet(string(slots), clientv3.WithRange(string(slotsEnd))),
		clientv3.OpGet(string(txns), clientv3.WithRange(string(txnsEnd))),
	).Commit()
	if err != nil {
		return true
	}
	for _, r := range resp.Responses {
		for _, kv := range r.GetResponseRange().Kvs {
			if phase.IsLocked(kv.Value) || kind == format.KindTxn && isDecision(kv) {
				return true
			}
		}
	}
	return false
}
