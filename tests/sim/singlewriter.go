package main

var (
	singleWriterCompares      = newRule("sCount", "a batch that skips guards requires that no other process has put the manifest since")
	locksPutManifest          = newRule("sLock", "locking a slot puts the manifest")
	keySkipNeedsOwnWrite      = newRule("sSince", "a key's guard is skipped only if the process wrote the key during its present single-writer period")
	slotSkipNeedsCheck        = newRule("sSlot", "a slot's guard is skipped only if it has held during the present single-writer period")
	singleWriterReevaluates   = newRule("sBuild", "an operation that skips guards is evaluated on the cache at the time of sending")
	exclusiveEndsSingleWriter = newRule("sForget", "an exclusive operation ends the single-writer period, because the process does not know what it wrote")
	blindPutsInvalidate       = newRule("sBlind", "a process's blind put invalidates its cached write of that key at once, before the stream shows the put")
)

// SingleWriter tracks a period in which one process was a member's only writer.
// Every request that changes a key, locks a slot or raises the clock record
// puts the outer manifest. So one compare of that manifest's revision replaces
// the guards of all keys that the process wrote last.
type SingleWriter struct {
	// The process made every revision in [since, last] that put the outer
	// manifest. Both are 0 if no such period is known.
	since, last int
}

// canSkipGuard reports whether the manifest compare protects a key that the
// process wrote last, at the given member revision.
func (s SingleWriter) canSkipGuard(w *World, nativeMod int) bool {
	return s.last > 0 && (nativeMod >= s.since || !w.enabled(keySkipNeedsOwnWrite))
}

// SlotCheck is a commit of this process at which a slot's guard held: the slot
// was unlocked, and its clock was below T.
type SlotCheck struct {
	at int
	T  int64
}

// canSkipSlotGuard reports whether the manifest compare implies a slot's guard
// for stamp T.
func (s SingleWriter) canSkipSlotGuard(w *World, last SlotCheck, T int64) bool {
	return last.at > 0 && last.T < T && (last.at >= s.since || !w.enabled(slotSkipNeedsCheck))
}

// recordSlotChecks records the slot guards that held in a batch.
func (p *Process) recordSlotChecks(b *Batch, resp BatchResponse) {
	for i, o := range b.ops {
		if resp.outs[i].status == done && !o.excl {
			for _, s := range o.slots {
				p.slotChecks[s] = SlotCheck{resp.at, o.T}
			}
		}
	}
}

// ownOf returns the operation's keys that the process wrote last, according to
// its cache.
func (p *Process) ownOf(op *Op) (ks Keys) {
	for k := range keysOf(op.keys()...).each {
		if p.cache[k].own {
			ks |= keysOf(k)
		}
	}
	return ks
}

// singleWriterState returns the period that the next batch relies on. It is
// zero if the batch sends all guards.
func (p *Process) singleWriterState(member int) SingleWriter {
	if p.w.singleWriter == 0 || !p.w.coin(p.w.singleWriter) {
		return SingleWriter{}
	}
	return p.singleWriters[member]
}

// otherWriterSince reports whether the batch's manifest compare fails.
func (w *World) otherWriterSince(m *Member, b *Batch) bool {
	return b.last > 0 && b.last != m.lastManifest && w.enabled(singleWriterCompares)
}

// update extends, restarts or ends the period after the response to a batch.
func (s *SingleWriter) update(w *World, b *Batch, resp BatchResponse) {
	switch {
	case resp.at == 0, b.ops[0].excl && w.enabled(exclusiveEndsSingleWriter):
		*s = SingleWriter{}
	case s.last > 0 && resp.before == s.last:
		s.last = resp.at
	default:
		*s = SingleWriter{since: resp.at, last: resp.at}
	}
}
