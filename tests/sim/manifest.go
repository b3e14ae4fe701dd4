package main

import "cmp"

// Manifest is the record in which a request states the outcome of its stamps. A
// request puts an outer manifest, and a nested one for each operation that has
// its own guard.
type Manifest struct {
	name    int   // 0: outer; i+1: nested, of operation i
	epoch   int64 // the epoch in which the stamps were allocated
	W       int64 // the sender's closed revision
	entries []Entry
}

// Entry is the outcome of one stamp, also called its mark.
type Entry struct {
	T         int64
	committed bool // false: rejected or surrendered
	part      *Part
	touches   []Touch // in operation order
}

// Touch names what one operation of a transaction wrote.
type Touch struct {
	op      int  // index in the transaction
	named   bool // true: it wrote the only key in keys; false: any of them
	keys    Keys
	del     bool
	created bool // the put created the key
}

// Clock is a member's clock record: the highest stamp that has arrived, with
// its epoch and its sender's closed revision. Records compare in field order. W
// may decrease, because senders differ in what they know.
type Clock struct{ epoch, max, W int64 }

var (
	manifestAlwaysPut    = newRule("mLower", "a request puts its manifest even if its stamps are below the clock record")
	clockOnlyRises       = newRule("mClockDown", "the clock record is put only if it rises, because two batches may commit in either order")
	clockEqualsNamed     = newRule("noClkRec", "a check, not a rule: the clock record equals the highest stamp that manifests have named")
	nestedManifestNames  = newRule("mOneName", "the nested manifests of a request have distinct keys")
	manifestHasClosed    = newRule("mCarryW", "a manifest carries the sender's closed revision, not the highest stamp that the sender has seen")
	manifestNamesAllKeys = newRule("mNames", "a manifest names every key that its operation writes")
)

// putManifest adds a manifest to a revision. With raise, it also raises the
// clock record to the manifest's highest stamp.
func (w *World) putManifest(m *Member, rv *Revision, mf Manifest, raise bool) {
	var highestStamp int64
	for _, e := range mf.entries {
		highestStamp = max(highestStamp, e.T)
	}
	if highestStamp < m.clock.max && !w.enabled(manifestAlwaysPut) {
		return
	}
	rv.record = true
	if mf.name == 0 {
		m.lastManifest = m.nextRevision()
	}
	if raise && highestStamp > 0 {
		m.raiseClock(Clock{mf.epoch, highestStamp, mf.W})
	}
	if !w.enabled(nestedManifestNames) {
		mf.name = min(mf.name, 1)
		for i := range rv.manifests {
			if rv.manifests[i].name == mf.name {
				rv.manifests[i] = mf
				return
			}
		}
	}
	rv.manifests = append(rv.manifests, mf)
}

// raiseClock replaces the clock record if c is higher. A rebuilt clock starts
// above this record, and readers bisect its history.
func (m *Member) raiseClock(c Clock) {
	order := cmp.Or(cmp.Compare(c.epoch, m.clock.epoch), cmp.Compare(c.max, m.clock.max), cmp.Compare(c.W, m.clock.W))
	if order > 0 || !m.w.enabled(clockOnlyRises) {
		m.clock = c
		m.closed = min(c.W, m.w.highestClosed())
	}
}

// checkClock fails the run unless the clock record equals the highest stamp
// that any manifest has named, up to and including rv. That maximum never
// decreases, so neither may the record.
func (m *Member) checkClock(rv *Revision) {
	for _, mf := range rv.manifests {
		for _, e := range mf.entries {
			m.named = max(m.named, e.T)
		}
	}
	if m.clock.max != m.named && m.w.enabled(clockEqualsNamed) {
		m.w.fail("clock record of M%d is %d at revision %d, but the highest stamp in its manifests is %d", m.id, m.clock.max, m.nextRevision(), m.named)
	}
}

// touchesOf groups a transaction's events by operation, for its manifest entry.
func (w *World) touchesOf(evs []Event) (ts []Touch) {
	for _, e := range evs {
		if n := len(ts); n > 0 && ts[n-1].op == e.op && !ts[n-1].named {
			continue
		}
		t := Touch{op: e.op, named: !e.ranged, keys: keysOf(e.key), del: e.del, created: !e.del && e.kv.create == e.T}
		if e.ranged {
			t.keys = e.span
		}
		ts = append(ts, t)
	}
	if len(ts) > 1 && !w.enabled(manifestNamesAllKeys) {
		ts = ts[:1]
	}
	return ts
}
