package workload

import (
	"slices"
	"time"

	"go.etcd.io/etcd/api/v3/mvccpb"
	clientv3 "go.etcd.io/etcd/client/v3"
)

// Span holds the start and end time of a request.
type Span struct{ Begin, End time.Time }

// Took returns the duration of the request.
func (s Span) Took() time.Duration { return s.End.Sub(s.Begin) }

// Effect is what a write does to one key.
type Effect struct {
	Key    string
	Value  string // for a put; unique across writes
	Delete bool
}

// Write is a request that changes keys, as seen by its caller.
type Write struct {
	Client  string
	Effects []Effect
	Rev     int64 // returned revision; 0 if the outcome is unknown
	Span
}

// Read is the state of a range at a revision, as returned to a client.
type Read struct {
	Client   string
	Key      string
	RangeEnd string // as in etcd; empty: the key alone
	Rev      int64
	KVs      []*mvccpb.KeyValue
	Present  bool // a standalone linearizable read of the current state; otherwise Span is empty
	Span

	Shape
	Counted bool // Count and More are set from the response
	Count   int64
	More    bool
}

// Shape holds the options that restrict what a read returns.
type Shape struct {
	Limit     int64 // 0: none
	KeysOnly  bool
	CountOnly bool
}

// Response is one watch response.
type Response struct {
	Rev    int64 // of the header
	At     time.Time
	Events []*clientv3.Event // none: a progress notification
}

// last returns the revision up to which the response completes the stream.
func (r Response) last() int64 {
	if n := len(r.Events); n > 0 {
		return r.Events[n-1].Kv.ModRevision
	}
	return r.Rev
}

// Stream is what one watch delivered, from a revision on.
type Stream struct {
	Client    string
	Prefix    string // of the keys that it watched; empty: all
	From      int64
	Resumed   bool // opened at a past revision, to continue an earlier watch
	Lost      bool // may end early: the client was lost or canceled the watch
	Listed    bool // follows a list of the same keys at From-1, stored in First
	First     []*mvccpb.KeyValue
	Responses []Response
}

// whole reports whether the stream is a client's complete watch of all keys.
func (s *Stream) whole() bool { return s.Prefix == "" && !s.Lost && !s.Resumed && !s.Listed }

// reached returns the highest revision that the stream has covered.
func (s *Stream) reached() int64 {
	rev := s.From - 1
	for _, r := range s.Responses {
		rev = max(rev, r.last())
	}
	return rev
}

// Log returns the stream's events up to a revision.
func (s *Stream) Log(last int64) []*clientv3.Event {
	var evs []*clientv3.Event
	for _, r := range s.Responses {
		for _, ev := range r.Events {
			if ev.Kv.ModRevision <= last {
				evs = append(evs, ev)
			}
		}
	}
	return evs
}

// Arrival returns when the stream delivered the events of a revision.
func (s *Stream) Arrival(rev int64) (time.Time, bool) {
	i, _ := slices.BinarySearchFunc(s.Responses, rev, func(r Response, rev int64) int {
		if r.last() >= rev {
			return 1
		}
		return -1
	})
	if i == len(s.Responses) {
		return time.Time{}, false
	}
	return s.Responses[i].At, true
}

// History is everything that was recorded.
type History struct {
	Base    int64              // the streams begin after it
	First   []*mvccpb.KeyValue // the state at Base
	Last    int64              // every stream has delivered everything up to it
	Writes  []*Write
	Reads   []*Read
	Streams []*Stream
	Faults  []error // violations detected during the run
}
