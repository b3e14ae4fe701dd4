package translate_test

import (
	"maps"
	"slices"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"pgregory.net/rapid"

	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/kv/translate"
)

// process is one of the writers: it knows its own changes as soon as it has made them, and may know that it is the only one that writes.
type process struct {
	writer translate.SingleWriter // Last 0: it does not know
	known  map[string]change
	passes translate.CheckedSlots
	slots  [slots]int64 // the highest stamps that it has set slot clocks to, or wanted to
}

// passed says that the process itself has set a slot clock that an operation needs below its stamp. Its lanes keep such a one back.
func (p *process) passed(g *translate.Guarded) bool {
	return p != nil && slices.ContainsFunc(g.Below, func(s int) bool { return p.slots[s] >= g.Stamp })
}

// sets notes the slot clocks that an operation sets.
func (p *process) sets(g *translate.Guarded) {
	for _, s := range g.Slots {
		p.slots[s] = max(p.slots[s], g.Stamp)
	}
}

// change is a state that the process itself has left, at a member revision.
type change struct {
	rev   int64
	state translate.State
}

// own adds to a view what the process has changed since, and still has in its cache.
func (p *process) own(t *rapid.T, v *view) *view {
	more := &view{rev: v.rev, states: maps.Clone(v.states), user: maps.Clone(v.user), leases: v.leases}
	for _, key := range alphabet {
		c, ok := p.known[key]
		if ok && rapid.IntRange(0, 9).Draw(t, "evicted") == 0 {
			delete(p.known, key)
			continue
		}
		if !ok || c.rev < v.rev {
			continue
		}
		more.states[key] = c.state
		if delete(more.user, key); c.state.KV != nil {
			more.user[key] = c.state.KV
		}
	}
	return more
}

// relies says whether a batch of the process demands that nobody else writes.
func (p *process) relies(t *rapid.T) *translate.SingleWriter {
	if p == nil || p.writer.Last == 0 || !rapid.Bool().Draw(t, "relies") {
		return nil
	}
	writer := p.writer
	writer.CheckedSlots = &p.passes
	return &writer
}

// alone says that nobody but the process has written since its last landing.
func (w *writeModel) alone(s *translate.SingleWriter) bool {
	return s == nil || w.get(format.KeyManifest, "").Kvs[0].ModRevision == s.Last
}

// landed takes in the answer to a batch of the process.
func (p *process) landed(b *translate.Batch, resp *pb.TxnResponse) {
	switch rev := resp.Header.Revision; {
	case !resp.Succeeded:
		p.writer = translate.SingleWriter{}
	case b.SingleWriter != nil || p.writer.Last != 0 && b.PrevManifestRev(resp) == p.writer.Last:
		p.writer.Last = rev
	case b.ReadsManifest:
		p.writer = translate.SingleWriter{Since: rev, Last: rev}
	default:
		p.writer = translate.SingleWriter{}
	}
}

// learn notes what the process knows of the keys of an operation that has landed.
func (w *writeModel) learn(p *process, a *attempt, rev int64) {
	for key, put := range a.touched() {
		s := w.state(key)
		if s.MemberMod == rev || s.KV == nil {
			s.Own = put
			p.known[key] = change{rev, s}
		}
	}
}
