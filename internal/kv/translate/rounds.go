package translate

import (
	"errors"
	"slices"

	"go.etcd.io/etcd/pkg/v3/adt"

	"github.com/metaetcd/metaetcd/internal/keyspace"
)

// ErrRounds reports a run that both puts and deletes a key. Such a run needs
// several member revisions, and therefore locks.
var ErrRounds = errors.New("the transaction puts a key and deletes it")

// rounds assigns each write of a run on one member to a round. Each round is a separate request,
// and so has its own member revision. No round both deletes and puts a key: etcd can lose the key
// if it is compacted at such a revision, and a stricter etcd would reject the request. The writes
// to each key keep their order. A run puts each key at most once.
type rounds struct {
	// The one field is set if no key is both put and deleted, so that a single round is enough.
	one     bool
	puts    []adt.IntervalTree // puts holds the keys that each round puts.
	deletes []rangeUnion       // deletes holds the keys that each round deletes.
	last    int                // last is the round of the latest delete. It never decreases.
}

// put returns the round for a put: the first one after all deletes of its key.
func (r *rounds) put(key []byte) int {
	if r.one {
		return 0
	}
	round := len(r.deletes)
	for round > 0 && !r.deletes[round-1].has(key) {
		round--
	}
	r.grow(round)
	r.puts[round].Insert(adt.NewBytesAffinePoint(key), nil)
	return round
}

// remove returns the round for a delete: the first round after all puts in its range.
// A delete never gets an earlier round than a previous delete, which may cover the
// same keys.
func (r *rounds) remove(x Range) int {
	ivl, empty := interval(x)
	if empty || r.one {
		return r.last
	}
	for round := len(r.puts); round > r.last; round-- {
		if r.puts[round-1].Intersects(ivl) {
			r.last = round
		}
	}
	r.grow(r.last)
	r.deletes[r.last].add(x)
	return r.last
}

func (r *rounds) grow(round int) {
	for len(r.deletes) <= round {
		r.puts = append(r.puts, adt.NewIntervalTree())
		r.deletes = append(r.deletes, rangeUnion{})
	}
}

// NeedsRounds reports whether the run both puts and deletes some key, and so needs more than one
// member revision. If so, Guard and BuildExclusive fail with ErrRounds.
func (r *Run) NeedsRounds() bool {
	puts, deletes := 0, 0
	for _, s := range r.Steps {
		switch {
		case s.Put != nil:
			puts++
		case s.Delete != nil:
			deletes++
		}
	}
	if puts == 0 || deletes == 0 {
		return false
	}
	var before, behind rangeUnion
	if slices.ContainsFunc(r.Steps, before.visit) {
		return true
	}
	for _, s := range slices.Backward(r.Steps) {
		if behind.visit(s) {
			return true
		}
	}
	return false
}

// visit adds the keys that s deletes to c, and reports whether s puts a key
// that is already in c.
func (c *rangeUnion) visit(s Step) bool {
	if s.Delete != nil {
		c.add(keyspace.RangeOf(s.Delete.Key, s.Delete.RangeEnd))
	}
	return s.Put != nil && c.has(s.Put.Key)
}
