package crosstxn

import (
	"context"
	"errors"
	"slices"

	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/log/feed"
	"github.com/metaetcd/metaetcd/internal/log/mergedlog"
)

// A transaction that has locked a slow member keeps that lock while it waits for others. Two such
// transactions can wait for each other. For example, across a slow link between two zones, each
// process finds the other zone's member slow, and locks it first. If both waited, they would give
// up together, and collide again; see TestTransactionsOfDistantZonesTakeTurns.
//
// The wait-die rule decides between them: the younger transaction releases its locks before it
// waits, and keeps its age for the next attempt. The age comes from the time of the first
// attempt, which is stored at the start of the transaction's ID. Skewed clocks only change
// which transaction yields. If an older holder appears only during a wait, the wait's time
// limit ends the deadlock.
//
// Without a slow member, a transaction holds nothing while it waits for a lock. Wait-die would not
// help it to win that lock: it gives the older transaction no precedence when the lock is released.

// lockOrWait locks participant i like lockParticipant. If it meets another transaction's lock, it
// waits for the release and tries again, without releasing its own locks. It returns the conflict
// once the context waiting ends, or if mustYield forbids the wait.
func (x *twoPhaseTxn) lockOrWait(ctx, waiting context.Context, f *feed.Feed, i int) error {
	for {
		err := x.lockParticipant(ctx, f, i)
		held, conflict := errors.AsType[*lockConflictError](err)
		if !conflict || held.gaveUp {
			return err
		}
		if f.Log.WaitReached(waiting, held.member, held.rev) != nil || x.mustYield(f, held) {
			return err
		}
		x.runner.cfg.OnLockWait()
		mayBeFree := errors.Is(x.wait(waiting, f, held), errRetry)
		if !mayBeFree || waiting.Err() != nil || f.Ended() {
			return err
		}
	}
}

// mustYield reports whether the transaction must release its locks before it waits for the
// conflicting ones. It must if one of their holders is older, and may be waiting for this one.
func (x *twoPhaseTxn) mustYield(f *feed.Feed, held *lockConflictError) bool {
	return slices.ContainsFunc(f.Log.Holders(held.member, held.slots...), func(holder format.TxnID) bool {
		return holder.Older(x.holder.ID) && x.mayBlock(f, holder)
	})
}

// mayBlock reports whether the transaction other may need one of this transaction's locks. other
// needs no more locks on a member on which it already holds slots, because one request locks all
// its slots there.
//
// If 32 transactions share a key on a quick member, each takes 1.3 commits of the slow member. If
// they yielded to every older holder, each would take 11.
func (x *twoPhaseTxn) mayBlock(f *feed.Feed, other format.TxnID) bool {
	for i, l := range x.locked {
		if l == nil || x.participants[i].Pinned {
			continue
		}
		slots := f.Log.SlotsLockedBy(x.participants[i].Member, other)
		// The other transaction may need this member if it has no locks there yet, or if it has
		// reserved the whole member and so waits for the slots.
		if len(slots) == 0 || slices.Contains(slots, mergedlog.WholeMember) {
			return true
		}
	}
	return false
}
