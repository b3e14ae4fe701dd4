package placement

import (
	"bytes"
	"cmp"
	"slices"

	"github.com/metaetcd/metaetcd/internal/format"
)

// ranking finds the largest prefixes among keys that arrive in ascending order.
// A key counts for one prefix: up to its depth-th separator, or up to its last
// if it has fewer. The keys of a prefix lie within one range, so the ranking
// keeps only the prefixes of the latest key and the top largest before it.
type ranking struct {
	separator  byte
	depth, top int

	open    []Prefix // those that later keys may add to, shortest first
	largest []Prefix
}

func (r *ranking) add(key []byte, size Size) {
	n := 0
	for range r.depth {
		i := bytes.IndexByte(key[n:], r.separator)
		if i < 0 {
			break
		}
		n += i + 1
	}
	for len(r.open) > 0 && !bytes.HasPrefix(key, []byte(r.open[len(r.open)-1].Prefix)) {
		r.closeLast()
	}
	if len(r.open) == 0 || len(r.open[len(r.open)-1].Prefix) != n {
		r.open = append(r.open, Prefix{Prefix: format.QuotedKey(key[:n])})
	}
	r.open[len(r.open)-1].add(size)
}

func (r *ranking) closeLast() {
	p := r.open[len(r.open)-1]
	r.open = r.open[:len(r.open)-1]
	at, _ := slices.BinarySearchFunc(r.largest, p, largerFirst)
	r.largest = slices.Insert(r.largest, at, p)
	r.largest = r.largest[:min(len(r.largest), r.top)]
}

func largerFirst(a, b Prefix) int {
	return cmp.Or(cmp.Compare(b.Bytes, a.Bytes), cmp.Compare(a.Prefix, b.Prefix))
}

// result returns the largest prefixes once all keys are added. It is never nil.
func (r *ranking) result() []Prefix {
	for len(r.open) > 0 {
		r.closeLast()
	}
	return append([]Prefix{}, r.largest...)
}
