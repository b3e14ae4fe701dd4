package write

import (
	"bytes"
	"context"
	"slices"

	"go.etcd.io/etcd/api/v3/mvccpb"

	"github.com/metaetcd/metaetcd/internal/cluster/member"
	"github.com/metaetcd/metaetcd/internal/kv/translate"
)

// missing returns the keys whose state must be read first: unknown ones, unless the transaction itself demands that they
// are absent, which then is a guess that the guards check; with NeedValue, all, because only what was read together has values.
func (t *transaction) missing() [][]byte {
	if t.plan.NeedValue {
		unknown := func(k []byte) bool { return !t.knows(k) }
		if t.stale || slices.ContainsFunc(t.plan.Keys, unknown) {
			return t.plan.Keys
		}
		return nil
	}
	var out [][]byte
	for _, k := range t.plan.Keys {
		if !t.knows(k) && !t.plan.DemandsAbsent(k) {
			out = append(out, k)
		}
	}
	if t.novel = len(out) > 0 && t.plan.Blind() && !t.stale && t.writer.novelty.expected(); t.novel {
		return nil
	}
	return out
}

// tooMany reports whether keys are more than one request can read. Under locks they are read all the same.
func (t *transaction) tooMany(keys [][]byte) bool { return len(keys) > t.writer.cfg.MaxTxnOps }

// fetch reads keys' states into the cache. A failure leaves them unknown: they count as absent, and the guards refuse.
func (t *transaction) fetch(ctx context.Context, keys [][]byte, linearizable bool) {
	if rd, err := t.readKeys(ctx, keys, linearizable); err == nil {
		t.keep(rd)
	}
}

// knows reports whether known would return a state. It is the one use of what is cached that an attempt makes, before the key waits in its lane.
func (t *transaction) knows(key []byte) (ok bool) {
	switch {
	case t.read != nil || t.plan.NeedValue:
		_, ok = t.known(key)
	case t.plan.Blind():
		_, ok = t.writer.cfg.Cache.GetOverwritten(key)
	default:
		_, ok = t.writer.cfg.Cache.Get(key)
	}
	return ok
}

// known returns a key's state as this process knows it. False: it does not, or it knows that what it has read is outdated.
func (t *transaction) known(key []byte) (translate.State, bool) {
	s, ok := t.cached(key)
	if t.read != nil {
		if r, at, found := t.read.State(key); found && at >= s.NativeMod {
			return r, true
		}
	}
	if !ok || t.plan.NeedValue { // the cache has no values
		return translate.State{}, false
	}
	return member.Uncached(key, s), true
}

func (t *transaction) cached(key []byte) (member.KeyState, bool) {
	if t.plan.Blind() { // it goes over others' puts
		return t.writer.cfg.Cache.PeekOverwritten(key)
	}
	return t.writer.cfg.Cache.Peek(key)
}

// state returns a key's state as this attempt takes it. It is the same when the compares are evaluated and when their
// keys are pinned, though the cache may learn something newer in between.
func (t *transaction) state(key []byte) translate.State {
	b := t.builtOf(key)
	if !b.known {
		b.known = true
		if s, ok := t.known(key); ok {
			b.state = s
		} else if t.read != nil { // it is outdated: the pin will be refused, and the refusal brings the value
			b.state, _, _ = t.read.State(key)
		}
		if t.stale && t.plan.Blind() {
			b.state.NativeMod = 0 // others write the key: the cheaper pin was refused
		}
	}
	return b.state
}

// builtOf finds one of the plan's keys: all that the transaction touches.
func (t *transaction) builtOf(key []byte) *builtKey {
	i, _ := slices.BinarySearchFunc(t.plan.Keys, key, bytes.Compare)
	return &t.built[i]
}

// Get and Range make the transaction the view that it is evaluated on.
func (t *transaction) Get(key []byte) *mvccpb.KeyValue { return t.state(key).KV }

// Range implements translate.View.
func (t *transaction) Range(r translate.Range) []*mvccpb.KeyValue { return t.read.Ranges[r.String()] }

// learn keeps what the outcome tells of the keys' native states, before any other operation on them is built.
func (t *transaction) learn(stamp int64, o translate.Outcome) {
	if o.Fenced && !o.Landed {
		return // it says nothing of these keys
	}
	if o.Together && !t.differs(o) {
		return // it was another operation's guard
	}
	if !o.Landed {
		if t.novel && len(o.States) == 1 && o.States[0].KV != nil {
			t.writer.novelty.found(false)
		}
		t.stale = true
		t.read = nil
		for i, k := range o.Keys {
			t.writer.cfg.Cache.Learn(k, member.Cached(o.States[i], o.MemberRev))
		}
		if t.plan.NeedValue && len(o.Keys) == len(t.plan.Keys) {
			t.read, t.stale = &member.Reading{Rev: o.MemberRev, Keys: o.Keys, States: o.States}, false
		}
		return
	}
	at := member.Landing{Stamp: stamp, Rev: o.MemberRev, Answered: o.Results != nil}
	for _, s := range t.run.Steps {
		if key := s.Changes(); key != nil {
			t.member.Teach(t.writer.cfg.Cache, s, t.builtOf(key).state, at)
		}
	}
}

// differs reports whether an outcome shows that a key was not as the transaction was built on it.
func (t *transaction) differs(o translate.Outcome) bool {
	for i, k := range o.Keys {
		switch b := t.builtOf(k); {
		case b.state.KV != nil && b.state.NativeMod == 0: // only what creates the key was pinned
			if b.state.NativeCreate != o.States[i].NativeCreate {
				return true
			}
		case b.state.NativeMod != o.States[i].NativeMod:
			return true
		}
	}
	return false
}

func (t *transaction) readKeys(ctx context.Context, keys [][]byte, linearizable bool) (*member.Reading, error) {
	ctx, cancel := context.WithTimeout(ctx, t.writer.cfg.Timeout)
	defer cancel()
	return t.member.ReadKeys(ctx, keys, linearizable)
}

// keep takes what was read of keys.
func (t *transaction) keep(rd *member.Reading) {
	for i, k := range rd.Keys {
		t.writer.cfg.Cache.Learn(k, member.Cached(rd.States[i], rd.Rev))
		if t.plan.Blind() && !t.stale {
			t.writer.novelty.found(rd.States[i].KV == nil)
		}
	}
	t.read = rd // the cache has no values, and may forget the key before the transaction is built
}
