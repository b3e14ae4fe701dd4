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
	sole   translate.Sole // Last 0: it does not know
	known  map[string]change
	passes translate.Passes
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
func (p *process) relies(t *rapid.T) *translate.Sole {
	if p == nil || p.sole.Last == 0 || !rapid.Bool().Draw(t, "relies") {
		return nil
	}
	sole := p.sole
	sole.Passes = &p.passes
	return &sole
}

// alone says that nobody but the process has written since its last landing.
func (w *writeModel) alone(s *translate.Sole) bool {
	return s == nil || w.get(format.KeyManifest, "").Kvs[0].ModRevision == s.Last
}

// landed takes in the answer to a batch of the process.
func (p *process) landed(b *translate.Batch, resp *pb.TxnResponse) {
	switch rev := resp.Header.Revision; {
	case !resp.Succeeded:
		p.sole = translate.Sole{}
	case b.Sole != nil || p.sole.Last != 0 && b.Before(resp) == p.sole.Last:
		p.sole.Last = rev
	case b.Asks:
		p.sole = translate.Sole{Since: rev, Last: rev}
	default:
		p.sole = translate.Sole{}
	}
}

// learn notes what the process knows of the keys of an operation that has landed.
func (w *writeModel) learn(p *process, a *attempt, rev int64) {
	for key, put := range a.touched() {
		s := w.state(key)
		if s.NativeMod == rev || s.KV == nil {
			s.Own = put
			p.known[key] = change{rev, s}
		}
	}
}
