package feed

import (
	"slices"

	"github.com/metaetcd/metaetcd/internal/keyspace"
)

const (
	// window is how many written keys are looked at between two decisions.
	window = 512
	// sampled is the share of revisions that are looked at where everything is followed: 1 of so many.
	sampled = 16
	// message is what a response costs, in events.
	message = 2
)

// weights compare what the stream brings with what it would bring otherwise.
//
// A fixed rule cannot tell whether one watched prefix holds nearly all writes.
// If it does, one watcher of everything halves the responses per revision,
// which is worth about a tenth of the throughput in the row "puts of 3
// processes watching 1 prefix" of tests/bench.
type weights struct {
	broad   bool // everything is cheaper
	skipped int

	written  int // keys
	wanted   int // of them: in ranges that somebody watches
	messages int // that the ranges' watchers bring, or would bring, for them
}

func (s *streamScope) prefersAll() bool {
	if s.unreliable || len(s.interests.list) > mostWatches || s.weights.broad && len(s.interests.list) > 0 {
		return true
	}
	for _, i := range s.interests.ranged {
		if i.keys.Unbounded() && string(i.keys.Key) <= string(firstUserKey) {
			return true
		}
	}
	return false
}

// weigh looks at a revision. Every now and then it decides what is cheaper.
func (s *streamScope) weigh(r *revision) {
	w := &s.weights
	if len(s.interests.list) == 0 {
		return
	}
	if w.skipped++; r.all && w.skipped%sampled != 0 {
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
	if w.written < window {
		return
	}
	cost := w.wanted + message*w.messages
	if w.broad {
		w.broad = 2*cost > w.written
	} else {
		w.broad = cost > w.written
	}
	w.written, w.wanted, w.messages = 0, 0, 0
	s.reconsider()
}

// rangesOf counts the ranges that somebody watches and some of the keys are in.
func (s *streamScope) rangesOf(written []keyspace.Range) (n int) {
	for _, i := range s.interests.ranged {
		if slices.ContainsFunc(written, i.keys.Overlaps) {
			n++
		}
	}
	return n
}
