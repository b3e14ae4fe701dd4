package feed

import (
	"slices"

	"github.com/metaetcd/metaetcd/internal/keyspace"
)

const (
	// costWindow is the number of written keys between two decisions.
	costWindow = 512
	// sampleEvery is the sampling interval, in revisions, while the stream
	// watches everything.
	sampleEvery = 16
	// responseCost is the cost of one watch response, in events.
	responseCost = 2
)

// weights compares the cost of watching ranges with that of watching
// everything.
//
// A fixed rule cannot tell whether one watched prefix holds nearly all writes.
// If it does, one watcher of everything halves the responses per revision,
// which is worth about a tenth of the throughput in the row "puts of 3
// processes watching 1 prefix" of tests/bench.
type weights struct {
	broad   bool // watching everything is cheaper
	skipped int

	written  int // keys written
	wanted   int // keys written in watched ranges
	messages int // responses that range watchers need for those keys
}

func (s *streamScope) prefersAll() bool {
	if s.unreliable || len(s.interests.list) > maxRangeWatchers || s.weights.broad && len(s.interests.list) > 0 {
		return true
	}
	for _, i := range s.interests.ranged {
		if i.keys.Unbounded() && string(i.keys.Key) <= string(firstUserKey) {
			return true
		}
	}
	return false
}

// weigh accounts for a revision, and picks the cheaper mode after each
// costWindow.
func (s *streamScope) weigh(r *revision) {
	w := &s.weights
	if len(s.interests.list) == 0 {
		return
	}
	if w.skipped++; r.all && w.skipped%sampleEvery != 0 {
		return
	}
	written := s.names.of(r)
	w.written += len(written)
	before := w.wanted
	for _, keys := range written {
		if s.interests.overlap(keys) {
			w.wanted++
			if keys.Single() && s.interests.byName[keys.String()] != nil {
				w.messages++
			}
		}
	}
	if w.wanted > before {
		w.messages += s.rangesOf(written)
	}
	if w.written < costWindow {
		return
	}
	cost := w.wanted + responseCost*w.messages
	if w.broad {
		w.broad = 2*cost > w.written
	} else {
		w.broad = cost > w.written
	}
	w.written, w.wanted, w.messages = 0, 0, 0
	s.reconsider()
}

// rangesOf counts the watched ranges that overlap the written keys.
func (s *streamScope) rangesOf(written []keyspace.Range) (n int) {
	for _, i := range s.interests.ranged {
		if slices.ContainsFunc(written, i.keys.Overlaps) {
			n++
		}
	}
	return n
}
