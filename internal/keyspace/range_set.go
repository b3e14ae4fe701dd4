package keyspace

import (
	"bytes"
	"slices"
	"sort"
)

// Set is a set of keys, stored as ascending ranges that neither overlap nor
// touch. The zero Set is empty. A Set is immutable and safe for concurrent use.
type Set struct{ spans []span }

// span is [from, to). A nil to means that it is unbounded.
type span struct{ from, to []byte }

// SetOf returns the union of the ranges.
func SetOf(ranges ...Range) Set {
	spans := make([]span, 0, len(ranges))
	for _, r := range ranges {
		if !r.Empty() {
			spans = append(spans, r.span())
		}
	}
	slices.SortFunc(spans, func(a, b span) int { return bytes.Compare(a.from, b.from) })
	n := 0
	for _, s := range spans {
		if n == 0 || spans[n-1].endsBefore(s.from) {
			spans[n] = s
			n++
			continue
		}
		if last := &spans[n-1]; last.to != nil && (s.to == nil || bytes.Compare(s.to, last.to) > 0) {
			last.to = s.to
		}
	}
	return Set{slices.Clip(spans[:n])}
}

// span converts a non-empty range to a span.
func (r Range) span() span {
	switch {
	case r.Single():
		return span{r.Key, append(bytes.Clone(r.Key), 0)}
	case r.Unbounded():
		return span{r.Key, nil}
	}
	return span{r.Key, r.End}
}

// endsBefore reports whether there is a gap between s and a span that begins at
// from.
func (s span) endsBefore(from []byte) bool { return s.to != nil && bytes.Compare(s.to, from) < 0 }

func (s span) asRange() Range {
	switch {
	case s.to == nil:
		return From(s.from)
	case len(s.to) == len(s.from)+1 && s.to[len(s.from)] == 0 && bytes.HasPrefix(s.to, s.from):
		return Range{Key: s.from}
	}
	return Range{s.from, s.to}
}

// Empty reports whether the set has no keys.
func (s Set) Empty() bool { return len(s.spans) == 0 }

// Ranges returns the set's ranges. A range of one key has the single-key form.
func (s Set) Ranges() []Range {
	out := make([]Range, len(s.spans))
	for i, sp := range s.spans {
		out[i] = sp.asRange()
	}
	return out
}

// Contains reports whether a key is in the set.
func (s Set) Contains(key []byte) bool {
	i := s.firstAfter(key)
	return i > 0 && !s.spans[i-1].endsAtOrBefore(key)
}

// firstAfter returns the index of the first span that begins above key.
func (s Set) firstAfter(key []byte) int {
	return sort.Search(len(s.spans), func(i int) bool { return bytes.Compare(s.spans[i].from, key) > 0 })
}

// endsAtOrBefore reports whether key is at or above the span's end.
func (s span) endsAtOrBefore(key []byte) bool { return s.to != nil && bytes.Compare(key, s.to) >= 0 }

// Overlaps reports whether a key of the range is in the set.
func (s Set) Overlaps(r Range) bool {
	if r.Single() || r.Empty() {
		return r.Single() && s.Contains(r.Key)
	}
	i := s.firstAfter(r.Key)
	return i > 0 && !s.spans[i-1].endsAtOrBefore(r.Key) || i < len(s.spans) && r.Contains(s.spans[i].from)
}

// Outside returns the parts of r that are not in the set, in ascending order.
func (s Set) Outside(r Range) (out []Range) {
	if r.Empty() {
		return nil
	}
	rest := r.span()
	for _, sp := range s.spans[max(s.firstAfter(rest.from)-1, 0):] {
		if sp.endsAtOrBefore(rest.from) {
			continue
		}
		if rest.endsAtOrBefore(sp.from) {
			break
		}
		if bytes.Compare(rest.from, sp.from) < 0 {
			out = append(out, span{rest.from, sp.from}.asRange())
		}
		if sp.to == nil || rest.to != nil && bytes.Compare(sp.to, rest.to) >= 0 {
			return out
		}
		rest.from = sp.to
	}
	return append(out, rest.asRange())
}

// Coarsen returns a superset that has at most n ranges, for n >= 1. It joins the neighbors
// whose keys share the longest prefixes, because other keys are least likely to lie between them.
func (s Set) Coarsen(n int) Set {
	if len(s.spans) <= n {
		return s
	}
	type gap struct{ before, shared int }
	gaps := make([]gap, len(s.spans)-1)
	for i := range gaps {
		gaps[i] = gap{i + 1, sharedPrefixLen(s.spans[i].from, s.spans[i+1].from)}
	}
	slices.SortStableFunc(gaps, func(a, b gap) int { return a.shared - b.shared })
	staysOpen := make([]bool, len(s.spans))
	for _, g := range gaps[:n-1] {
		staysOpen[g.before] = true
	}
	spans := make([]span, 0, n)
	for i, sp := range s.spans {
		if i == 0 || staysOpen[i] {
			spans = append(spans, sp)
		} else {
			spans[len(spans)-1].to = sp.to
		}
	}
	return Set{spans}
}

func sharedPrefixLen(a, b []byte) int {
	n := 0
	for n < min(len(a), len(b)) && a[n] == b[n] {
		n++
	}
	return n
}
