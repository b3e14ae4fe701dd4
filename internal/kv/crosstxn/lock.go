package crosstxn

import (
	"context"
	"errors"
	"slices"
	"sync"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"golang.org/x/sync/errgroup"

	"github.com/metaetcd/metaetcd/internal/cluster/member"
	"github.com/metaetcd/metaetcd/internal/cluster/wire"
	"github.com/metaetcd/metaetcd/internal/kv/commit"
	"github.com/metaetcd/metaetcd/internal/kv/translate"
	"github.com/metaetcd/metaetcd/internal/log/feed"
	"github.com/metaetcd/metaetcd/internal/log/mergedlog"
)

// lock locks all shares. If somebody else holds something, all is given back before it is waited for.
func (x *crossing) lock(ctx context.Context, f *feed.Feed) error {
	err := x.lockShares(ctx, f)
	held, ok := errors.AsType[*heldError](err)
	if !ok {
		return err
	}
	x.met = x.met || len(x.shares) > 2 // of two, only one is locked
	x.giveBack()                       //nolint:contextcheck // as above
	x.tried()
	x.runner.cfg.OnLockWait()
	return x.wait(ctx, f, held)
}

// lockShares locks the primary's share, and then the others: of two transactions that want the same, one gets all then. A share that is pinned is
// read beside the others. Who has met somebody locks one share after the other, or two that meet again and again at other members than their
// primaries might never end. It fails with a *heldError if somebody else holds something.
func (x *crossing) lockShares(ctx context.Context, f *feed.Feed) error {
	inOrder := 0 // so many, before the others at once
	switch {
	case x.met, slices.ContainsFunc(x.shares, func(s translate.Share) bool { return s.Whole }): // see reserveMember
		inOrder = len(x.shares)
	case !x.shares[0].Pinned:
		inOrder = 1
	}
	for i := range inOrder {
		if err := x.lockShare(ctx, f, i); err != nil {
			return err
		}
	}
	var others errgroup.Group // none is cancelled: what became of a request would be unknown
	for i := inOrder; i < len(x.shares); i++ {
		others.Go(func() error { return x.lockShare(ctx, f, i) })
	}
	return others.Wait()
}

// pin reads a share instead of locking it.
func (x *crossing) pin(ctx context.Context, i int) error {
	s := &x.shares[i]
	once, cancel := context.WithTimeout(ctx, x.runner.cfg.Timeout)
	defer cancel()
	m := x.runner.cfg.Members[s.Member]
	rd, err := m.ReadKeys(once, s.Keys, true) // a server without a leader must not answer: the others' locks would wait for it
	switch {
	case err == nil:
		x.locked[i] = s.Pin(rd.States)
	case ctx.Err() != nil: // the caller has gone, which says nothing of the member
		err = ctx.Err()
	case !commit.Definite(err):
		m.NoteAway()
		err = errAway
	}
	return err
}

// heldError says that somebody else holds a whole member, or slots of it that a transaction needs, at the member's revision rev.
type heldError struct {
	member   int
	rev      int64
	slots    []int
	occupied bool // by a process, for all its transactions
}

func (e *heldError) Error() string { return "somebody else holds a lock" }

// wait waits until what was held is free; the transaction starts over then.
func (x *crossing) wait(ctx context.Context, f *feed.Feed, held *heldError) error {
	ctx, cancel := context.WithTimeout(ctx, 2*feed.MaxPatience)
	defer cancel()
	if held.occupied {
		if err := x.awaitOccupation(ctx, f, held); err != nil && ctx.Err() == nil {
			return err
		}
	}
	err := f.Log.WaitUnlocked(ctx, held.member, held.rev, held.slots...)
	switch {
	case ctx.Err() != nil:
		return errAway // or the one who holds it cannot reach it
	case err != nil && !f.Over():
		return err
	}
	return errAgain // also when compaction has overtaken the log: there will be another one
}

// lockShare locks one share. It fails with a *heldError if somebody else has some of it.
func (x *crossing) lockShare(ctx context.Context, f *feed.Feed, i int) error {
	if ctx.Err() != nil {
		return ctx.Err()
	}
	s := &x.shares[i]
	if s.Pinned {
		return x.pin(ctx, i)
	}
	l, err := x.ask(s, s.Lock(x.epoch, x.holder), s.DecodeLock) //nolint:contextcheck // as above
	if err == nil && l.Refused && s.Whole && !l.Held {
		l, err = x.reserveMember(ctx, f, i)
	}
	if err != nil {
		return err
	}
	if l.Refused {
		// No slots of a whole member: it can be reserved though some are locked.
		return &heldError{s.Member, l.MemberRev, s.Slots, l.Held && l.Holder.Occupies()}
	}
	x.locked[i] = l
	if s.Apart {
		return x.readApart(ctx, i, l)
	}
	return nil
}

// reserveFor bounds how long a whole member is held while its slots are waited for, and reserveForMost where landings are slow: nobody
// else writes there meanwhile, and the slots may wait for another member, which is away.
const (
	reserveFor     = 250 * time.Millisecond
	reserveForMost = time.Second
)

// reserveTime is how long one whole member is held like that at present.
func reserveTime(f *feed.Feed) time.Duration {
	return min(max(reserveFor, 2*f.Grace()), reserveForMost)
}

// reserveMember locks a whole member of which slots are locked, and waits for them, but not for long. Only such transactions wait while
// they hold something, and they lock in the order of the members, so nobody waits in a circle.
func (x *crossing) reserveMember(ctx context.Context, f *feed.Feed, i int) (*translate.Locked, error) {
	s := &x.shares[i]
	l, err := x.ask(s, s.Claim(x.epoch, x.holder), s.DecodeClaim) //nolint:contextcheck // as above
	waiting, cancel := context.WithTimeout(ctx, reserveTime(f))
	defer cancel()
	for err == nil && !l.Refused {
		x.locked[i] = l
		if err := f.Log.WaitSlotsUnlocked(waiting, s.Member, l.MemberRev); err != nil {
			switch {
			case f.Over():
				err = errAgain
			case ctx.Err() == nil && waiting.Err() != nil:
				err = &heldError{member: s.Member, rev: l.MemberRev, slots: lockedSlots(f, s.Member)}
			}
			return nil, err
		}
		read, err := x.ask(s, s.Read(x.epoch, x.holder), s.DecodeRead) //nolint:contextcheck // as above
		if err != nil || !read.Refused {
			return read, err
		}
		if !read.Held || read.Holder.ID != x.holder.ID {
			x.lost()
			return nil, errAgain
		}
		l.MemberRev = read.MemberRev
	}
	return l, err
}

// lockedSlots are the slots of a member that are locked. When a reservation has failed, these are in the way; under load, others always are locked.
func lockedSlots(f *feed.Feed, member int) (slots []int) {
	for _, l := range f.Log.Locks() {
		if l.Member == member && l.Slot != mergedlog.Whole {
			slots = append(slots, l.Slot)
		}
	}
	return slots
}

// ask sends a request for locks. If it cannot be known what became of it, the locks are left to the resolvers.
func (x *crossing) ask(s *translate.Share, req *pb.TxnRequest, decode func(epoch int64, resp *pb.TxnResponse) (*translate.Locked, error)) (*translate.Locked, error) {
	ctx, cancel := x.runner.cfg.Life.Lingering(x.runner.cfg.Timeout, member.Linger)
	defer cancel()
	m := x.runner.cfg.Members[s.Member]
	resp, err := m.Send(x.callers.In(ctx), req)
	if err != nil {
		if commit.Definite(err) {
			return nil, err
		}
		x.noted.Store(true) // there may be locks that only others will find
		if wire.Full(err) { // nothing that comes back by itself
			return nil, err
		}
		if wire.IsUnfit(err) {
			x.runner.apart.Store(true)
			return nil, errAway
		}
		m.NoteAway()
		return nil, errAway
	}
	l, err := decode(x.epoch, resp)
	if errors.As(err, new(*translate.WrongEpochError)) {
		if _, err := x.runner.cfg.Clock.Sync(x.runner.cfg.Life.Context()); err != nil {
			return nil, err
		}
		return nil, errAgain
	}
	return l, err
}

// lost makes others more patient in the next attempt: they took the transaction for that of a writer that had gone.
func (x *crossing) lost() {
	x.met = true
	x.patience = min(2*x.patience, feed.MaxPatience)
}

// abandon ends an attempt that was not decided, and never will be; or of which nobody knows that, and then it has no locks to give back.
func (x *crossing) abandon() {
	x.giveBack()
	if x.noted.Swap(false) {
		x.runner.cleaner.addUndecided(x.primary(), x.holder.ID)
	}
	x.runner.open.Delete(x.holder.ID)
}

// giveBack unlocks what the attempt has locked. What it cannot unlock now the resolvers will find.
func (x *crossing) giveBack() {
	ctx, cancel := x.runner.cfg.Life.Lingering(x.runner.cfg.Timeout, member.Linger)
	defer cancel()
	var wg sync.WaitGroup
	for i, l := range x.locked {
		if l == nil || x.shares[i].Pinned {
			continue
		}
		x.locked[i] = nil
		s := &x.shares[i]
		wg.Go(func() {
			_, err := x.runner.cfg.Members[s.Member].Send(x.callers.In(ctx), s.Unlock(x.holder, l))
			if err != nil || time.Since(x.began) >= x.holder.Patience {
				x.noted.Store(true)
			}
		})
	}
	wg.Wait()
}
