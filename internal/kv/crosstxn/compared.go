package crosstxn

import (
	"errors"
	"sync"
	"sync/atomic"
	"time"

	"github.com/metaetcd/metaetcd/internal/kv/commit"
	"github.com/metaetcd/metaetcd/internal/kv/translate"
)

// A transaction that writes on one member needs no atomic commit, even if it locks keys that
// it compares on other members. The written member is its primary, and the others get no part.
// Their locks are released as soon as the transaction has its stamp, so no lock waits for a
// member that fails.
//
// For example, a leader's key is on ash, and a put that it guards is on birch:
//
//  1. The writer locks the key's slot on ash, reads the key, and takes the stamp 7.
//  2. It sends the decision, which has the put, to birch.
//  3. Meanwhile it takes the stamp 8, and unlocks the slot with the clock 8. No write can
//     change the key at or below 7 any more, whether or not the decision commits.
//
// A resolver unlocks in the same way, after it has put an abort record on birch. If the decision
// has committed by then, the resolver's stamp is above 7. Otherwise the decision never commits.
//
// A member that is locked as a whole has no clock for a resolver to set, and so keeps its part.

// severalMembers is the result of soleWritten for a plan that may write on more than one.
const severalMembers = -1

// soleWritten returns the only member on which a plan may write.
func (r *Runner) soleWritten(plan *translate.Plan) int {
	if written := plan.Written(r.cfg.Ring); len(written) == 1 {
		return written[0]
	}
	return severalMembers
}

// writeOnly arranges the participants for a result of soleWritten.
func (x *twoPhaseTxn) writeOnly(member int) {
	if member == severalMembers {
		return
	}
	x.decideOn(member)
	for i := 1; i < len(x.participants); i++ {
		x.participants[i].NoPart = !x.participants[i].Whole
	}
}

// releaseCompared starts to unlock the participants that have no part. The attempt must have
// its stamps, and may take no others. Locks that are not released are left to the resolvers.
// The caller must pass the decision's result to await.
func (x *twoPhaseTxn) releaseCompared() (await func(decision error)) {
	r, latches := x.runner, x.latches
	var releases sync.WaitGroup
	var maybeAborted atomic.Bool
	released := false
	for i, s := range x.participants {
		if !s.NoPart {
			continue
		}
		x.locked[i] = nil
		released = true
		releases.Go(func() {
			defer x.releaseLatches(latches, s.Member)
			ctx, cancel := r.sendContext(x.timeout)
			defer cancel()
			held := heldState{slots: s.Slots, leases: s.Leases}
			unlocked, _ := r.tryBreakLocks(x.callers.In(ctx), r.cfg.Members[s.Member], x.holder, held)
			if !unlocked || time.Since(x.began) >= x.holder.TTL {
				maybeAborted.Store(true)
			}
		})
	}
	return func(decision error) {
		releases.Wait()
		if released && decision != nil {
			x.unlatch() // The next attempt needs all latches again, in their order.
		}
		if maybeAborted.Load() && !errors.Is(decision, commit.ErrUnknown) {
			r.cleaner.addUndecided(x.primary(), x.holder.ID)
		}
	}
}
