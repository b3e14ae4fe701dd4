package mergedlog

import (
	"github.com/metaetcd/metaetcd/internal/format"
)

// modelMark is a manifest's entry for one stamp.
type modelMark struct {
	stamp int64
	kind  format.MarkKind
	names []format.Name
}

// modelPart is a part of a cross-member transaction.
type modelPart struct {
	stamp int64
	format.Part
	op  int            // current operation
	ops map[string]int // operation by touched key
}

// mark adds or updates the manifest's entry for a stamp.
func (t *modelTxn) mark(stamp int64, kind format.MarkKind) *modelMark {
	t.clock = max(t.clock, stamp)
	for i := range t.rev.marks {
		if m := &t.rev.marks[i]; m.stamp == stamp {
			m.kind = max(m.kind, kind)
			return m
		}
	}
	t.rev.marks = append(t.rev.marks, modelMark{stamp: stamp, kind: kind})
	return &t.rev.marks[len(t.rev.marks)-1]
}

// name records a key or range that a committed stamp touches.
func (t *modelTxn) name(stamp int64, n format.Name) {
	if t.part != nil {
		n.Op = t.part.op
		t.part.ops[string(n.Key)] = n.Op
	}
	m := t.mark(stamp, format.MarkCommitted)
	m.names = append(m.names, n)
}

// writeManifests writes one manifest for the revision, or one per operation as
// a nested batch does.
func (t *modelTxn) writeManifests(w *logModel) {
	if len(t.rev.events) == 0 && len(t.rev.marks) == 0 {
		return
	}
	var outer []format.Mark
	nested := t.part == nil && w.draw(3) == 0
	for i, m := range t.rev.marks {
		e := format.Mark{Stamp: m.stamp, Kind: m.kind, Names: m.names}
		if t.part != nil {
			e.Part = t.part.Part
		}
		if nested && m.kind != format.MarkExclusive {
			t.record(format.NestedKey(i), format.EncodeManifest(e))
		} else {
			outer = append(outer, e)
		}
	}
	if len(t.rev.marks) > 0 || w.draw(2) == 0 {
		t.record([]byte(format.KeyManifest), format.EncodeManifest(outer...))
	}
}
