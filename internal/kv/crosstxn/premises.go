package crosstxn

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/metaetcd/metaetcd/internal/cluster/member"
	"github.com/metaetcd/metaetcd/internal/etcd/wire"
	"github.com/metaetcd/metaetcd/internal/kv/commit"
	"github.com/metaetcd/metaetcd/internal/kv/translate"
	"github.com/metaetcd/metaetcd/internal/log/feed"
)

// A transaction does not lock the keys that it only compares, such as the key of a leader. It
// assumes a state for each, a premise, and confirms the premises after it has taken its stamps
// (proof.go). Transactions that compare the same key therefore never wait for each other.
//
// This file chooses the premises and their states. It affects speed, never results, because a
// transaction can always lock a compared key instead. It does so in four cases:
//
//   - It locks the key's slot or member anyway; see translate.Plan.WithoutPremises.
//   - The key's member is so slow that the transaction must not wait for it while it holds locks
//     and stamps; see proofLimit.
//   - Its premises have failed maxUnproved times, for example because the key keeps changing. Or
//     it could not read them, or they have led to an error; see lockAll.
//   - Another transaction's premises have failed, and the key still changes; see changing.go.

const (
	maxUnproved = 3
	// minProofLimit is the least time that a transaction waits for its premises. It is half of the
	// longest grace period, within which the decision must follow its stamps.
	minProofLimit = time.Second
)

var (
	// errUnproved restarts a transaction whose premises may not hold.
	errUnproved = fmt.Errorf("%w: %w", errRetry, commit.ErrUnproved)
	// errProofLimit is the cause with which the context of limitProofs expires.
	errProofLimit = errors.New("the member of a premise is too slow")
)

// proofLimit returns how long a transaction that writes on the given members may wait for the
// members of its premises.
func (r *Runner) proofLimit(written []int) time.Duration {
	quickest := lockTTLLimit
	for _, m := range written {
		quickest = min(quickest, r.answerTime(m))
	}
	return max(minProofLimit, slowFactor*quickest)
}

// tooSlowForProofs reports whether a member has recently taken longer than the plan's proofLimit.
func (r *Runner) tooSlowForProofs(plan *translate.Plan, member int) bool {
	took := r.answerTime(member)
	return took > minProofLimit && took > r.proofLimit(plan.Written(r.cfg.Ring))
}

// arrange divides the plan's keys into premises and participants, and chooses the primary. The
// transaction must hold no latches or locks.
func (x *twoPhaseTxn) arrange() {
	r := x.runner
	x.lockedCompared = nil
	locked, premises := x.plan.WithoutPremises(r.cfg.Ring, r.cfg.MaxTxnOps, func(member int, keys [][]byte) bool {
		switch {
		case x.locksAll || r.tooSlowForProofs(x.plan, member):
		case x.unproved >= maxUnproved:
			x.noteChanging(keys)
		case !slices.ContainsFunc(keys, r.IsChanging):
			return false
		}
		x.lockedCompared = append(x.lockedCompared, keys...)
		return true
	})
	x.premises = premises
	x.members = locked.Members
	x.participants = locked.Participants(r.cfg.Ring, r.cfg.MaxTxnOps)
	x.values = make([]values, len(x.participants))
	x.choosePrimary()
	x.setSoleWritten(r.soleWritten(x.plan))
}

// mustLockPremises reports whether the next attempt must lock keys that have been premises.
func (x *twoPhaseTxn) mustLockPremises() bool {
	r := x.runner
	return slices.ContainsFunc(x.premises, func(ps translate.Premises) bool {
		return x.locksAll || x.unproved >= maxUnproved ||
			r.tooSlowForProofs(x.plan, ps.Member) || slices.ContainsFunc(ps.Keys, r.IsChanging)
	})
}

// reconsiderPremises runs between attempts. If mustLockPremises is true, it releases the latches,
// arranges the transaction again, and returns true.
func (x *twoPhaseTxn) reconsiderPremises() bool {
	if !x.mustLockPremises() {
		return false
	}
	x.unlatch()
	x.arrange()
	return true
}

// noteUnproved counts an attempt that has failed because of its premises.
func (x *twoPhaseTxn) noteUnproved() {
	x.unproved++
	x.runner.cfg.OnUnproved()
}

// lockAll makes later attempts lock all compared keys, for a reason that concerns no other
// transaction. The transaction then stays out of batches, which would assume the premises again.
func (x *twoPhaseTxn) lockAll() {
	x.locksAll = true
	x.mayRequeue = false
}

// unlessAssumed returns err, the error of a branch that the attempt has chosen. If premises that
// are not proved may have chosen the branch, it makes the transaction start again and lock them.
func (x *twoPhaseTxn) unlessAssumed(err error) error {
	if len(x.premises) == 0 || errors.Is(err, errRetry) {
		return err
	}
	x.lockAll()
	return errRetry
}

// lockAndAssume locks the participants, and meanwhile finds a state for each premise. The first
// attempt takes the states from the cache if it can. Later attempts read them, because a stale
// state may have made the previous attempt fail. lockAndAssume returns a *lockConflictError if
// another transaction holds a lock.
func (x *twoPhaseTxn) lockAndAssume(ctx context.Context, f *feed.Feed) error {
	for _, ps := range x.premises {
		if err := x.runner.cfg.Members[ps.Member].StillFull(ctx); err != nil { // The member would refuse a proof.
			return err
		}
		if x.olderHolds(f, ps.Member, ps.Slots) { // The proof would only yield to that lock.
			return &lockConflictError{member: ps.Member, slots: ps.Slots}
		}
	}
	readings := map[int]pending[*member.Reading]{} // The readings map is keyed by the index in x.premises.
	for i, ps := range x.premises {
		if x.assumedBefore || !x.assumeCached(&x.premises[i]) {
			readings[i] = ask(x, ps.Member, func(ctx context.Context, m *member.Member) (*member.Reading, error) {
				return m.ReadKeys(ctx, ps.Keys, true, x.plan.NeedValue)
			})
		}
	}
	x.assumedBefore = true
	if err := x.lockParticipants(ctx, f); err != nil {
		return err
	}
	x.noteChanges()
	if len(readings) == 0 {
		return nil
	}
	waiting, cancel := x.limitProofs(ctx)
	defer cancel()
	for i, reading := range readings {
		rd, err := reading.await(waiting)
		if err != nil {
			x.lockAll() // The values may be too large for one read, which matters less under locks; see chunked.go.
			return err
		}
		x.premises[i].States = rd.States
		for j, key := range rd.Keys {
			x.runner.cfg.Cache.Learn(key, member.ToCached(rd.States[j], rd.Rev))
		}
	}
	return nil
}

// assumeCached sets the states of ps from the cache. It returns false if the cache lacks a state,
// or the transaction needs values, which the cache does not store.
func (x *twoPhaseTxn) assumeCached(ps *translate.Premises) bool {
	ps.States = nil
	for _, key := range ps.Keys {
		cached, found := x.runner.cfg.Cache.Get(key)
		if !found || x.plan.NeedValue {
			return false
		}
		ps.States = append(ps.States, member.FromCached(key, cached))
	}
	return true
}

// state returns the keys as the attempt has locked or assumed them.
func (x *twoPhaseTxn) state() *translate.Cross {
	return x.plan.NewCross(x.runner.cfg.Ring, x.participants, x.locked, x.premises...)
}

// limitProofs returns the context in which the attempt waits for the members of its premises.
func (x *twoPhaseTxn) limitProofs(ctx context.Context) (context.Context, context.CancelFunc) {
	return context.WithTimeoutCause(ctx, x.runner.proofLimit(x.members), errProofLimit)
}

// pending is a request to the member of some premises. It continues in the background if the
// transaction stops waiting, so that the process learns how slow the member is.
type pending[T any] struct {
	x        *twoPhaseTxn
	member   *member.Member
	answered chan answer[T]
}

type answer[T any] struct {
	value T
	err   error
}

// ask starts a request to the member with the index at.
func ask[T any](x *twoPhaseTxn, at int, send func(context.Context, *member.Member) (T, error)) pending[T] {
	r := x.runner
	p := pending[T]{x, r.cfg.Members[at], make(chan answer[T], 1)}
	started := r.cfg.Stopper.Spawn(func() {
		ctx, cancel := r.sendContext(x.timeout)
		defer cancel()
		began := time.Now()
		value, err := send(x.callers.In(ctx), p.member)
		r.waitTimes.record(at, began)
		p.answered <- answer[T]{value, err}
	})
	if !started {
		p.answered <- answer[T]{err: r.cfg.Stopper.Cause()}
	}
	return p
}

// await returns the response. ctx must come from limitProofs. If the request is lost or exceeds that
// limit, await marks the member as suspect and returns errUnavailable, so that the transaction
// waits for the member without locks.
func (p pending[T]) await(ctx context.Context) (value T, err error) {
	select {
	case a := <-p.answered:
		if a.err == nil || commit.Definite(a.err) || wire.IsFull(a.err) {
			return a.value, a.err
		}
	case <-ctx.Done():
		if !errors.Is(context.Cause(ctx), errProofLimit) {
			return value, ctx.Err()
		}
	}
	p.member.MarkSuspect()
	p.x.noteUnproved()
	return value, errUnavailable
}
