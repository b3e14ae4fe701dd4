package crosstxn

import (
	"context"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/metaetcd/metaetcd/internal/backoff"
	"github.com/metaetcd/metaetcd/internal/latch"
	"github.com/metaetcd/metaetcd/internal/lifetime"
	"github.com/metaetcd/metaetcd/internal/member"
	"github.com/metaetcd/metaetcd/internal/record"
	"github.com/metaetcd/metaetcd/internal/translate"
)

// An occupation is the time in which this process has locked all members as a whole, for all its transactions to come. None of these takes locks: see
// passage. Everything else that the process sends to a member demands that it still occupies it.
type occupation struct {
	r      *Runner
	holder record.Holder
	at     []int64         // by member: the revision of the lock
	named  []atomic.Int64  // by member: see since; 0: its stream has not shown the lock yet
	ctx    context.Context // ends when the occupation is to be left: no transaction begins in it any more
	leave  context.CancelFunc
	needed bool // somebody needs locks; guarded by the occupier's lock

	mu       sync.Mutex
	taken    []bool // by member: it is occupied, or may be
	passages map[*passage]struct{}
	changed  chan struct{} // closed when one of them has come further, or a member was given back; nil: nobody waits
}

// doubtAfter is how long transactions under way may take to come to an end when the members are given back. Their member may be away, and the others
// should not have to wait for it.
const doubtAfter = 300 * time.Millisecond

// end waits until members were given back.
func (o *occupation) end(ctx context.Context, members ...int) error {
	if o.await(ctx, func() bool { return !slices.ContainsFunc(members, func(m int) bool { return o.taken[m] }) }) {
		return nil
	}
	return ctx.Err()
}

// all are the members.
func (o *occupation) all() []int {
	all := make([]int, len(o.taken))
	for i := range all {
		all[i] = i
	}
	return all
}

// takeWithin bounds the taking of one member: nobody else can write to those that were taken already.
const takeWithin = 500 * time.Millisecond

// take locks a member.
func (o *occupation) take(i int) bool {
	r := o.r
	ctx, cancel := context.WithTimeout(o.ctx, takeWithin)
	defer cancel()
	share, epoch := translate.Occupied(i, r.cfg.MaxTxnOps), r.cfg.Clock.Epoch()
	resp, err := r.cfg.Members[i].Send(ctx, share.Lock(epoch, o.holder))
	if err != nil { // there may be a lock: vacate gives it back, and if it comes later, the resolvers end it
		return false
	}
	l, err := share.DecodeLock(epoch, resp)
	if err != nil || l.Refused {
		return false
	}
	lock := o.holder.Value()
	o.at[i] = l.MemberRev
	r.occupier.locks[i].Store(&lock)
	return o.ctx.Err() == nil
}

// since returns the revision of a member behind which a key that the state cache calls Own is as it is cached. Behind the lock nobody else writes; of
// what others wrote before it, the member's stream has told the cache by the time it shows the lock, as far as the keys were named.
func (o *occupation) since(i int) int64 {
	if rev := o.named[i].Load(); rev > 0 {
		return rev
	}
	f := o.r.cfg.Feeds.Now()
	if f == nil {
		return o.at[i]
	}
	rev, ok := f.Log.Named(i, o.at[i])
	if !ok {
		return o.at[i]
	}
	rev = min(rev, o.at[i])
	o.named[i].Store(max(rev, 1))
	return rev
}

// begin lets a transaction begin, unless the occupation is to be left.
func (o *occupation) begin(x *passage) bool {
	o.mu.Lock()
	defer o.mu.Unlock()
	if o.ctx.Err() != nil {
		return false
	}
	o.passages[x] = struct{}{}
	return true
}

// finish notes that this process does nothing more for a transaction. What is left of it, others have to do: they find out by the locks of the
// members that are concerned.
func (o *occupation) finish(x *passage) {
	o.mu.Lock()
	defer o.mu.Unlock()
	if x.end() {
		delete(o.passages, x)
	}
	o.noteLocked()
}

// note notes that a transaction has come further.
func (o *occupation) note() {
	o.mu.Lock()
	defer o.mu.Unlock()
	o.noteLocked()
}

func (o *occupation) noteLocked() {
	if o.changed != nil {
		close(o.changed)
		o.changed = nil
	}
}

// await waits until something holds for the transactions under way. False: ctx has ended.
func (o *occupation) await(ctx context.Context, holds func() bool) bool {
	for {
		o.mu.Lock()
		if holds() {
			o.mu.Unlock()
			return true
		}
		if o.changed == nil {
			o.changed = make(chan struct{})
		}
		changed := o.changed
		o.mu.Unlock()
		select {
		case <-changed:
		case <-ctx.Done():
			return false
		}
	}
}

// vacate gives all members back, each as soon as it answers and nothing is certain to land there any more. When the process is over, what does not
// succeed soon is left to others.
func (o *occupation) vacate() {
	ctx, cancel := o.r.cfg.Life.Lingering(lifetime.ForEver, member.Linger)
	defer cancel()
	soon, stop := context.WithTimeout(ctx, doubtAfter)
	o.await(soon, func() bool {
		for x := range o.passages {
			if x.underWay() {
				return false
			}
		}
		return true
	})
	stop()
	var doubts []*passage
	o.mu.Lock()
	for x := range o.passages {
		if x.stop() {
			doubts = append(doubts, x)
		}
	}
	o.mu.Unlock()
	var all sync.WaitGroup
	for i := range o.taken {
		all.Go(func() {
			o.giveBack(ctx, i, doubts)
			o.mu.Lock()
			defer o.mu.Unlock()
			o.taken[i] = false
			o.noteLocked()
		})
	}
	all.Wait()
}

// giveBack gives one member back. Transactions of which it is not known whether they are decided keep their slots locked there, each for itself, as if
// they had locked them from the beginning: so the resolvers know what to do if this process goes.
func (o *occupation) giveBack(ctx context.Context, i int, doubts []*passage) {
	landed := o.await(ctx, func() bool {
		for x := range o.passages {
			if x.bringsTo(i) {
				return false
			}
		}
		return true
	})
	if !landed {
		return
	}
	var locks []*pb.RequestOp
	for _, x := range doubts {
		locks = append(locks, x.lockOn(i)...)
	}
	m := o.r.cfg.Members[i]
	send := func(req *pb.TxnRequest) bool {
		for retry := (backoff.Backoff{}); ; {
			once, cancel := context.WithTimeout(ctx, o.r.cfg.Timeout)
			_, err := m.Send(once, req)
			cancel()
			if err == nil || !retry.Wait(ctx) {
				return err == nil
			}
		}
	}
	for len(locks) > 0 {
		some := min(len(locks), translate.Width(o.r.cfg.MaxTxnOps))
		if !send(translate.LockDoubts(o.holder, locks[:some:some])) {
			return
		}
		locks = locks[some:]
	}
	if o.r.Lock(i) != nil { // flights demand it
		defer o.r.cfg.Commit.Pause(i)()
	}
	if send(translate.Vacate(o.holder)) {
		o.r.occupier.locks[i].Store(nil)
		for _, x := range doubts {
			x.freeOn(i)
		}
	}
}

// claimsOf are the latches of a transaction's shares.
func claimsOf(shares []translate.Share) []latch.Claim {
	claims := make([]latch.Claim, len(shares))
	for i := range shares {
		claims[i] = latch.Claim{Member: shares[i].Member, Slots: shares[i].Slots}
	}
	return claims
}
