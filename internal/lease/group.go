package lease

import (
	"context"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// maxGroupWait limits how long a group waits for the leases that it expects.
const maxGroupWait = 20 * time.Millisecond

// groupCommit lets concurrent calls share the commits of one step that writes to
// every member: putting a lease's records, marking them dead, or removing them.
//
// A txnBatcher alone combines only writes that arrive within one round trip, and
// calls spend most of their time between these steps. So a call announces its steps
// when it begins. The first lease to reach a step opens a group, which leaves once
// the leases that were announced by then have joined it. A lone call never waits.
//
// Each step has its own groups, so a Grant never waits for a Revoke, which needs every
// member. Safety does not depend on the groups. It is safe for concurrent use.
type groupCommit struct {
	batchers []*txnBatcher // by member

	mu        sync.Mutex
	announced map[int64]struct{} // leases that the next group will wait for
	open      *group             // nil if no write waits
}

type group struct {
	awaited map[int64]struct{}
	writes  []*recordWrite
	timeout *time.Timer
	left    chan struct{} // closed when the writes have been sent
}

// recordWrite is one step of one lease. Its slices are indexed by member.
type recordWrite struct {
	batchers []*txnBatcher
	txns     []*pb.TxnRequest
	// shared has the first attempts, which leave with the group. An element is nil
	// if there is none, or once its response has been taken.
	shared []atomic.Pointer[txnCall]
}

func newGroupCommit(batchers []*txnBatcher) *groupCommit {
	return &groupCommit{batchers: batchers, announced: map[int64]struct{}{}}
}

// announce says that a lease is on its way to the step. The caller must withdraw it
// in the end.
func (c *groupCommit) announce(id int64) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.announced[id] = struct{}{}
}

// withdraw stops all waiting for a lease.
func (c *groupCommit) withdraw(id int64) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.withdrawLocked(id)
}

func (c *groupCommit) withdrawLocked(id int64) {
	delete(c.announced, id)
	if c.open == nil {
		return
	}
	delete(c.open.awaited, id)
	if len(c.open.awaited) == 0 || len(c.open.writes) >= maxBatchTxns {
		c.sendLocked()
	}
}

// join adds a lease's write to the open group, and waits until that has left.
func (c *groupCommit) join(ctx context.Context, id int64, w *recordWrite) error {
	c.mu.Lock()
	if c.open == nil {
		c.openLocked()
	}
	g := c.open
	g.writes = append(g.writes, w)
	c.withdrawLocked(id)
	c.mu.Unlock()

	err := syncutil.Await(ctx, g.left)
	if err != nil {
		c.mu.Lock()
		defer c.mu.Unlock()
		g.writes = slices.DeleteFunc(g.writes, func(other *recordWrite) bool { return other == w })
	}
	return err
}

// openLocked opens a group. It takes over the announcements, so a call that is stuck
// delays no later group.
func (c *groupCommit) openLocked() {
	g := &group{awaited: c.announced, left: make(chan struct{})}
	g.timeout = time.AfterFunc(maxGroupWait, func() {
		c.mu.Lock()
		defer c.mu.Unlock()
		if c.open == g {
			c.sendLocked()
		}
	})
	c.open = g
	c.announced = map[int64]struct{}{}
}

// sendLocked passes the open group's writes to the members' batchers. It does not
// wait for any member.
func (c *groupCommit) sendLocked() {
	g := c.open
	c.open = nil
	g.timeout.Stop()
	defer close(g.left)
	if len(g.writes) == 1 { // Its caller sends it, and so can cancel it.
		clear(g.writes[0].shared)
		return
	}
	for member, batcher := range c.batchers {
		var calls []*txnCall
		for _, w := range g.writes {
			if call := w.shared[member].Load(); call != nil {
				calls = append(calls, call)
			}
		}
		batcher.Start(calls)
	}
}

// startWrite begins a step of a lease. txnFor returns a member's transaction, or nil
// to skip the member. The caller must call finishWrite for each of the others.
func (l *Lessor) startWrite(
	ctx context.Context, step *groupCommit, id int64, txnFor func(member int) *pb.TxnRequest,
) (*recordWrite, error) {
	w := &recordWrite{
		batchers: step.batchers,
		txns:     make([]*pb.TxnRequest, len(l.cfg.Members)),
		shared:   make([]atomic.Pointer[txnCall], len(l.cfg.Members)),
	}
	for i, m := range l.cfg.Members {
		w.txns[i] = txnFor(i)
		if w.txns[i] != nil && m.Up() {
			w.shared[i].Store(w.batchers[i].NewCall(ctx, w.txns[i]))
		}
	}
	return w, step.join(ctx, id, w)
}

// finishWrite returns a member's response to a write. It retries transient errors.
func (l *Lessor) finishWrite(ctx context.Context, w *recordWrite, member int) (*pb.TxnResponse, error) {
	ctx, cancel := l.stopper.WithContext(ctx)
	defer cancel()
	return syncutil.Retry(ctx, retryTransient, func(ctx context.Context) (*pb.TxnResponse, error) {
		if call := w.shared[member].Swap(nil); call != nil {
			return w.batchers[member].Wait(ctx, call)
		}
		return w.batchers[member].Do(ctx, w.txns[member])
	})
}
