package read

import (
	"bytes"
	"slices"

	"go.etcd.io/etcd/api/v3/mvccpb"

	"github.com/metaetcd/metaetcd/internal/log/mergedlog"
)

// change is the net effect of a tail on one key.
type change struct {
	first, last *mergedlog.Event // These are the key's first and last events, in commit order.
}

func (c change) key() []byte { return c.last.Kv.Key }

// existed reports whether the key exists in the base.
func (c change) existed() bool { return c.first.PrevKv != nil }

func (c change) exists() bool { return c.last.Type == mvccpb.Event_PUT }

// fold reduces a tail to one change per key, in key order.
func fold(tail []*mergedlog.Event) []change {
	if len(tail) == 0 {
		return nil
	}
	changes := make([]change, len(tail))
	for i, e := range tail {
		changes[i] = change{first: e, last: e}
	}
	// The sort is stable, so the events of one key stay in commit order.
	slices.SortStableFunc(changes, func(a, b change) int { return bytes.Compare(a.key(), b.key()) })
	n := 0
	for _, c := range changes[1:] {
		if bytes.Equal(changes[n].key(), c.key()) {
			changes[n].last = c.last
			continue
		}
		n++
		changes[n] = c
	}
	return changes[:n+1]
}

// removed returns the number of base keys that a tail removes.
func removed(tail []*mergedlog.Event) int64 {
	if !slices.ContainsFunc(tail, func(e *mergedlog.Event) bool { return e.Type == mvccpb.Event_DELETE }) {
		return 0
	}
	return removals(fold(tail))
}

// removals returns the number of base keys that the changes remove.
func removals(changes []change) int64 {
	var n int64
	for _, c := range changes {
		if c.existed() && !c.exists() {
			n++
		}
	}
	return n
}

// growth returns the net number of keys that the changes add to the base.
func growth(changes []change) int64 {
	var n int64
	for _, c := range changes {
		if c.exists() {
			n++
		}
		if c.existed() {
			n--
		}
	}
	return n
}

// count returns the number of keys that the parts hold in the range.
func count(parts []snapshotPart) int64 {
	var n int64
	for i := range parts {
		n += parts[i].Count + growth(fold(parts[i].Tail))
	}
	return n
}
