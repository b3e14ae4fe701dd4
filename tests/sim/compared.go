package main

import "slices"

// A transaction under locks that writes on one member makes that member its primary. The
// members where it only compares keys get no part. Once it has its stamps, it unlocks
// their slots as a resolver would, with a new stamp, while the decision is in flight.

var (
	releaseSetsClock     = newRule("eClock", "an early release gives the slots a new stamp, not their old clocks")
	releaseFollowsStamps = newRule("eAfter", "an early release takes its stamp after those of the decision, so its clock is above them")
	releaseEndsStamps    = newRule("eOnce", "after an early release, a rejected decision gets no second stamp: the transaction locks again")
	bothBranchesWrite    = newRule("eBranches", "a member is released early only if neither branch writes there")
	wholeSharesKeepPart  = newRule("eWhole", "a member that is locked as a whole keeps its part, because unlocking it sets no clock")
	cleanupKeepsDecision = newRule("eKeep", "a writer does not remove its abort record while a decision with parts has that record's key")
)

// genCompared makes op write one of ks, which share a member, and compare a key of every
// other member under locks.
func (w *World) genCompared(p *Process, op *Op, ks []int) {
	op.cross = true
	op.then = []Action{w.genAction(w.randomKey(keysOf(ks...)))}
	op.els = []Action{w.genAction(w.randomKey(keysOf(ks...)))}
	for _, m := range w.members {
		if m.id == w.memberOf(ks[0]) {
			continue
		}
		key := w.randomKey(w.keysOn(m.id, w.allKeys()))
		op.cmps = append(op.cmps, w.genCompare(p, key))
		if w.coin(0.2) {
			op.inRange |= keysOf(key)
		}
	}
}

// writtenMembers returns the members on which the operations may write.
func (w *World) writtenMembers(ops []*Op) (members []int) {
	for _, op := range ops {
		actions := op.actions()
		if !w.enabled(bothBranchesWrite) {
			actions = op.then
		}
		for _, k := range keysWrittenBy(actions) {
			members = append(members, w.memberOf(k))
		}
	}
	return sortedSet(members)
}

// decideOnWritten arranges an attempt's shares if the operations write on only one member.
func (w *World) decideOnWritten(a *attempt, ops []*Op) {
	written := w.writtenMembers(ops)
	if len(written) != 1 {
		return
	}
	a.primary = written[0]
	at := slices.IndexFunc(a.shares, func(s Share) bool { return s.member == a.primary })
	a.shares[0], a.shares[at] = a.shares[at], a.shares[0]
	for i := 1; i < len(a.shares); i++ {
		if !a.shares[i].whole || !w.enabled(wholeSharesKeepPart) {
			a.noPart = append(a.noPart, i)
		}
	}
}

func (a *attempt) sharesWithPart() (shs []Share) {
	for i, sh := range a.shares {
		if !slices.Contains(a.noPart, i) {
			shs = append(shs, sh)
		}
	}
	return shs
}

// releaseCompared starts to unlock the shares that have no part. Each gets one request,
// and the resolvers release what is left.
func (t *Task) releaseCompared(a *attempt) {
	w := t.w
	for _, i := range a.noPart {
		if !a.locked[i] {
			continue
		}
		a.locked[i] = false
		sh := a.shares[i]
		m := w.members[sh.member]
		w.spawn(t.p, false, func(t *Task) {
			if !w.enabled(releaseSetsClock) {
				t.callMember(m, "unlock", func() any { return w.unlock(m, a.id, sh, a.clocks[i]) })
			} else if t.abortLocks(m, a.id, lockView{whole: sh.whole, slots: sh.slots, epoch: a.epoch}) {
				w.earlyReleases++
			}
		})
	}
}

// removeAbortRecord sometimes cleans up after an attempt with an early release, once the
// outcome of its decision is known. A resolver that finds a compared slot still locked
// writes an abort record even after the commit, because a single part stores no decision.
// Abort records and decisions have the same key, so the request removes either.
func (t *Task) removeAbortRecord(d *Decision, committed bool) {
	w, m := t.w, t.w.members[d.shares[0].member]
	stored := committed && len(d.shares) > 1
	if (stored && w.enabled(cleanupKeepsDecision)) || w.coin(0.5) {
		return
	}
	w.spawn(t.p, false, func(t *Task) {
		W := t.p.closedForManifest(m)
		t.callMember(m, "delete abort record", func() any {
			delete(m.abortedTxns, d.id)
			return w.sweep(m, d.id, W)
		})
	})
}
