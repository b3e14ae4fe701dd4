package translate_test

import (
	"maps"
	"slices"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"pgregory.net/rapid"

	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/kv/translate"
)

// process models a writer that caches its own changes and may know that it is
// the single writer.
type process struct {
	writer       translate.SingleWriter // Last is 0 if unknown
	known        map[string]change
	checkedSlots translate.CheckedSlots
	slots        [slots]int64 // highest stamp it has sent for each slot clock
}

// overtaken reports whether the process has itself raised a slot clock that g
// needs below its stamp. The write queue would not send such an operation.
func (p *process) overtaken(g *translate.Guarded) bool {
	return p != nil && slices.ContainsFunc(g.Below, func(s int) bool { return p.slots[s] >= g.Stamp })
}

// recordSlots records the slot clocks that g sets.
func (p *process) recordSlots(g *translate.Guarded) {
	for _, s := range g.Slots {
		p.slots[s] = max(p.slots[s], g.Stamp)
	}
}

// change is a key state that the process wrote at a member revision.
type change struct {
	rev   int64
	state translate.State
}

// withOwnWrites returns v plus the process's later changes that are still
// cached.
func (p *process) withOwnWrites(t *rapid.T, v *view) *view {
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

// drawSingleWriter randomly returns the state for a single-writer batch, or nil
// for an ordinary one.
func (p *process) drawSingleWriter(t *rapid.T) *translate.SingleWriter {
	if p == nil || p.writer.Last == 0 || !rapid.Bool().Draw(t, "single writer") {
		return nil
	}
	writer := p.writer
	writer.CheckedSlots = &p.checkedSlots
	return &writer
}

// singleWriterHolds reports whether s is nil or no other process has written
// since s.Last.
func (w *writeModel) singleWriterHolds(s *translate.SingleWriter) bool {
	return s == nil || w.get(format.KeyManifest, "").Kvs[0].ModRevision == s.Last
}

// recordResponse updates the single-writer state from a batch's response.
func (p *process) recordResponse(b *translate.Batch, resp *pb.TxnResponse) {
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

// learn caches the key states that a committed operation left.
func (w *writeModel) learn(p *process, a *attempt, rev int64) {
	for key, put := range a.touched() {
		s := w.state(key)
		if s.MemberMod == rev || s.KV == nil {
			s.Own = put
			p.known[key] = change{rev, s}
		}
	}
}
