package placement

import (
	"bytes"
	"cmp"
	"maps"
	"slices"

	"github.com/metaetcd/metaetcd/internal/format"
)

// ranking finds the largest prefixes among keys that arrive in ascending order,
// and the busiest among writes that have arrived before them. A key counts for
// one prefix: up to its depth-th separator, or up to its last if it has fewer.
// The keys of a prefix lie within one range, so the ranking keeps only the
// prefixes of the latest key, the top largest before it, and those with writes.
type ranking struct {
	separator  byte
	depth, top int

	open    []Prefix // those that later keys may add to, shortest first
	largest []Prefix
	written map[format.QuotedKey]*writtenPrefix
}

type writtenPrefix struct {
	Prefix
	writes int64
}

// prefixLength returns the length of the prefix that a key counts for.
func (r *ranking) prefixLength(key []byte) (n int) {
	for range r.depth {
		i := bytes.IndexByte(key[n:], r.separator)
		if i < 0 {
			break
		}
		n += i + 1
	}
	return n
}

func (r *ranking) addWrite(key []byte) {
	if r.written == nil {
		r.written = map[format.QuotedKey]*writtenPrefix{}
	}
	prefix := format.QuotedKey(key[:r.prefixLength(key)])
	if r.written[prefix] == nil {
		r.written[prefix] = &writtenPrefix{Prefix: Prefix{Prefix: prefix}}
	}
	r.written[prefix].writes++
}

func (r *ranking) add(key []byte, size Size) {
	n := r.prefixLength(key)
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
	if w := r.written[p.Prefix]; w != nil {
		w.Size = p.Size
	}
	at, _ := slices.BinarySearchFunc(r.largest, p, largerFirst)
	r.largest = slices.Insert(r.largest, at, p)
	r.largest = r.largest[:min(len(r.largest), r.top)]
}

func largerFirst(a, b Prefix) int {
	return cmp.Or(cmp.Compare(b.Bytes, a.Bytes), cmp.Compare(a.Prefix, b.Prefix))
}

func busierFirst(a, b *writtenPrefix) int {
	return cmp.Or(cmp.Compare(b.writes, a.writes), largerFirst(a.Prefix, b.Prefix))
}

// result returns the largest and the busiest prefixes, by size, once all keys
// are added. It is never nil.
func (r *ranking) result(window Window) []Prefix {
	for len(r.open) > 0 {
		r.closeLast()
	}
	shown := append([]Prefix{}, r.largest...)
	busiest := slices.SortedFunc(maps.Values(r.written), busierFirst)
	for _, w := range busiest[:min(len(busiest), r.top)] {
		shown = append(shown, w.Prefix)
	}
	slices.SortFunc(shown, largerFirst)
	shown = slices.Compact(shown)
	for i, p := range shown {
		if w := r.written[p.Prefix]; w != nil {
			shown[i].Rate = window.rate(w.writes)
		}
	}
	return shown
}
