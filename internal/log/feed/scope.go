package feed

import (
	"errors"
	"math"

	"go.etcd.io/etcd/api/v3/mvccpb"

	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/keyspace"
	"github.com/metaetcd/metaetcd/internal/log/mergedlog"
)

var (
	// errRevisionSkipped says that the stream has skipped a revision. Begin again: everything is followed then.
	errRevisionSkipped = errors.New("metaetcd: a member's stream has skipped a revision")
	// errWatcherLost says that the leading watcher has ended: what follows is not to be had any more.
	errWatcherLost = errors.New("metaetcd: a member's stream has lost its leading watcher")
)

// watchOrder is a watcher to be opened on the stream.
type watchOrder struct {
	ID     int64
	Keys   keyspace.Range
	PrevKV bool
	From   int64 // member revision; 0: what comes after it was created
}

// watchOrders say what is to be done on the stream.
type watchOrders struct {
	Open  []watchOrder
	Close []int64
	Ask   bool // for progress
	Waits bool // something waits for what is to come: ask for progress in a moment, if it still does
}

// streamScope is what a process follows of one member. It is not for concurrent use.
type streamScope struct {
	interests interests
	weights   weights

	begun      bool
	unreliable bool  // what the server says of progress
	suspects   bool  // a revision was skipped: everything is to be followed
	start      int64 // where the stream began
	last       int64 // the leading watcher has brought everything up to it
	out        int64 // and it was handed out up to here
	quiet      int64 // the last revision when progress was above it; 0: it was not

	ids     int64
	answer  int64 // the last watcher that the server has created or refused: it does so in their order
	byID    map[int64]*scopeWatcher
	leading *scopeWatcher
	next    *scopeWatcher // takes its place when it has come as far; nil: nobody does
	since   int64         // the last revision that the one before it has brought
	ranged  bool          // ranges have watchers
	settled bool          // all of them keep up
	queue   []revision
	brought map[int64][]*mvccpb.Event // what the watchers of ranges have brought of revisions behind out
	names   names                     // of the first in the queue
	whole   whole
	orders  watchOrders
}

// scopeWatcher is a watcher of the stream.
type scopeWatcher struct {
	watchOrder
	everything bool
	resumes    bool // it is to bring everything that comes behind the start
	created    bool
	since      int64 // it brings what comes behind this revision
	born       int64 // of one that begins in the past: where the member was when it was created
	complete   int64 // it has brought all that it is to bring up to this revision
	from       int64 // of a range: it keeps up, and has what comes from here on; 0: that is not known
	ahead      []revision
}

// revision is a revision as the leading watcher has brought it.
type revision struct {
	rev    int64
	events []*mvccpb.Event
	all    bool // everything is in it
}

// newScope returns a scope without interests.
func newScope() *streamScope { return &streamScope{interests: newInterests()} }

// Begin says that a new stream is there, behind everything that was handed out up to rev. Whatever the last one had not handed out comes again.
// Where the server's progress cannot be relied on, everything is followed.
func (s *streamScope) Begin(rev int64, reliable bool) watchOrders {
	s.unreliable = !reliable
	s.begun, s.start, s.last, s.out, s.since, s.quiet = true, rev, rev, rev, rev, 0
	s.byID, s.ids, s.answer, s.next, s.queue, s.brought = map[int64]*scopeWatcher{}, 0, 0, nil, nil, map[int64][]*mvccpb.Event{}
	s.names.rev, s.orders = 0, watchOrders{}
	s.leading = s.openLeading(s.suspects || s.prefersAll())
	s.leading.resumes = true
	s.suspects, s.ranged = false, !s.leading.everything
	for _, i := range s.interests.list {
		i.watch = nil
		if s.ranged {
			i.watch = s.open(i.keys, true)
			i.watch.from, i.watch.resumes = rev+1, true
		}
	}
	s.whole.forget()
	return s.Orders()
}

// openLeading opens a watcher of every revision: of everything in it, or of what is followed.
func (s *streamScope) openLeading(everything bool) *scopeWatcher {
	if !everything {
		return s.open(format.FollowedRange(), false)
	}
	w := s.open(keyspace.From([]byte{format.Reserved}), true)
	w.everything = true
	return w
}

func (s *streamScope) open(keys keyspace.Range, prevKV bool) *scopeWatcher {
	w := &scopeWatcher{watchOrder: watchOrder{Keys: keys, PrevKV: prevKV}}
	s.order(w, 0)
	s.settled = false
	return w
}

func (s *streamScope) order(w *scopeWatcher, from int64) {
	s.ids++
	w.ID, w.From = s.ids, from
	s.orders.Open = append(s.orders.Open, w.watchOrder)
	s.byID[w.ID] = w
}

func (s *streamScope) close(w *scopeWatcher) {
	if w != nil && s.byID[w.ID] == w {
		delete(s.byID, w.ID)
		s.orders.Close = append(s.orders.Close, w.ID)
	}
}

// Orders returns what is to be done on the stream since it was asked last.
func (s *streamScope) Orders() watchOrders {
	o := s.orders
	if s.orders = (watchOrders{}); !s.begun {
		return o
	}
	s.settled = s.settled || s.allKeepUp(math.MaxInt64)
	o.Waits = s.next != nil || len(s.queue) > 0 || !s.settled
	return o
}

// Created says that a watcher is there, and where the member was then.
func (s *streamScope) Created(id, rev int64) []mergedlog.MemberRevision {
	s.answer = id
	w := s.byID[id]
	if w == nil {
		return nil
	}
	if w.resumes {
		s.resume(w, rev)
		return nil
	}
	w.created = true
	w.since, w.complete = rev, max(w.complete, rev)
	if s.last > s.start || rev > s.last {
		s.orders.Ask = true // whether it keeps up
		return nil
	}
	if w != s.next { // there is nothing that it could be behind with
		s.keepsUp(w)
	}
	s.relieve()
	return s.release()
}

// Refused says that the server has refused to create a watcher. It does not say which. Nothing waits for what a range's would have brought, and
// the next stream asks for it again.
func (s *streamScope) Refused() ([]mergedlog.MemberRevision, error) {
	s.answer++
	w := s.byID[s.answer]
	if w == nil {
		return nil, nil
	}
	delete(s.byID, w.ID)
	switch w {
	case s.leading:
		return nil, errWatcherLost
	case s.next:
		s.next = nil
		s.follow()
	}
	w.from = 0
	s.whole.forget()
	return s.release(), nil
}

// resume takes a watcher that is to go on behind the start. It brings what is new, and if that is not all, it is opened again from there. A watcher that began in
// the future would keep the server from telling progress.
func (s *streamScope) resume(w *scopeWatcher, rev int64) {
	if w.created = w.From > 0 || rev <= s.start; !w.created {
		s.close(w)
		s.order(w, s.start+1)
	} else if w.From > 0 {
		w.born = rev
	}
}

// Events takes what a watcher has brought, whole revisions, and returns what can be handed out.
func (s *streamScope) Events(id int64, evs []*mvccpb.Event) ([]mergedlog.MemberRevision, error) {
	w := s.byID[id]
	for w != nil && len(evs) > 0 {
		n, rev := 1, evs[0].Kv.ModRevision
		for n < len(evs) && evs[n].Kv.ModRevision == rev {
			n++
		}
		if err := s.take(w, revision{rev, evs[:n:n], w.everything}); err != nil {
			return nil, err
		}
		evs = evs[n:]
	}
	s.relieve()
	return s.release(), nil
}

func (s *streamScope) take(w *scopeWatcher, r revision) error {
	w.complete = max(w.complete, r.rev)
	switch {
	case w == s.leading:
		return s.lead(r)
	case w == s.next:
		w.ahead = append(w.ahead, r)
	case r.rev > s.out:
		s.brought[r.rev] = append(s.brought[r.rev], r.events...)
		fallthrough
	default:
		s.keepsUp(w)
	}
	return nil
}

// lead takes the next revision.
func (s *streamScope) lead(r revision) error {
	switch {
	case r.rev <= s.last:
		return nil
	case r.rev > s.last+1 && !r.all:
		s.suspects = true
		return errRevisionSkipped
	}
	s.last = r.rev
	s.queue = append(s.queue, r)
	return nil
}

// keepsUp notes that the watcher of a range brings what is new.
func (s *streamScope) keepsUp(w *scopeWatcher) {
	if w.from == 0 {
		w.from = max(s.last, w.complete) + 1
		s.whole.forget()
	}
}

// Progress says that all watchers which were created have brought everything up to a revision. A server may say it too early: then ranges are
// waited for in vain, or not at all, and no harm is done.
func (s *streamScope) Progress(rev int64) ([]mergedlog.MemberRevision, error) {
	for _, w := range s.byID {
		if !w.created {
			continue
		}
		if w.complete < rev && rev <= w.born { // it may have been said before the watcher was there, and has still to bring what is before it
			w.from = rev + 1
			s.whole.forget()
		}
		if w.complete = max(w.complete, rev); w != s.leading && w != s.next {
			s.keepsUp(w)
		}
	}
	if rev > s.last && s.leading.created && !s.leading.everything {
		if s.quiet == s.last && s.last > 0 {
			s.suspects = true // the last revisions have no record that is followed
			return nil, errRevisionSkipped
		}
		s.quiet = s.last
	}
	s.tidy()
	s.relieve()
	return s.release(), nil
}

// Lost says that the server has ended a watcher.
func (s *streamScope) Lost(id int64) ([]mergedlog.MemberRevision, error) {
	w := s.byID[id]
	if w == nil {
		return nil, nil
	}
	delete(s.byID, id)
	switch w {
	case s.leading:
		return nil, errWatcherLost
	case s.next:
		s.next = nil
		s.reconsider()
		s.follow()
	default:
		for _, i := range s.interests.list {
			if i.watch == w {
				i.watch = s.open(i.keys, true)
			}
		}
	}
	s.whole.forget()
	return s.release(), nil
}

// relieve makes the next leading watcher the leading one, if it has come as far.
func (s *streamScope) relieve() {
	w := s.next
	if w == nil || !w.created || s.last < w.since || w.complete < s.last || !w.everything && !s.allKeepUp(s.last+1) {
		return
	}
	s.close(s.leading)
	s.leading, s.next, s.since = w, nil, s.last
	for _, r := range w.ahead {
		if r.rev > s.last {
			s.last = r.rev
			s.queue = append(s.queue, r)
		}
	}
	w.ahead = nil
}

// allKeepUp reports whether all ranges that have watchers, or are to have them, are covered from a revision on.
func (s *streamScope) allKeepUp(rev int64) bool {
	if s.target().everything {
		return true
	}
	for _, i := range s.interests.list {
		if i.watch == nil || i.watch.from == 0 || i.watch.from > rev {
			return false
		}
	}
	return true
}

// release hands out the revisions that wait for nothing.
func (s *streamScope) release() (out []mergedlog.MemberRevision) {
	n := 0
	for ; n < len(s.queue) && (s.queue[n].all || !s.waits(&s.queue[n])); n++ {
		r := &s.queue[n]
		s.weigh(r)
		m := mergedlog.MemberRevision{Rev: r.rev, Events: r.events}
		if !r.all {
			m.Scoped, m.Whole = true, s.wholeAt(r.rev)
			for _, ev := range s.brought[r.rev] {
				if m.Whole.Contains(ev.Kv.Key) {
					m.Events = append(m.Events, ev)
				}
			}
		}
		delete(s.brought, r.rev)
		s.out = r.rev
		out = append(out, m)
	}
	clear(s.queue[:n])
	if s.queue = s.queue[n:]; len(s.queue) == 0 {
		s.queue = nil
		if s.ranged && s.target().everything && s.leading.everything {
			s.closeRanges()
		}
	}
	return out
}

// waits reports whether something is still to come of a revision that the leading watcher has brought in part.
func (s *streamScope) waits(r *revision) bool {
	if len(s.interests.list) == 0 {
		return false
	}
	for _, keys := range s.names.of(r) {
		if !s.interests.overlap(keys) || keys.Single() && contains(s.brought[r.rev], keys.Key) || !s.interests.await(keys, r.rev) {
			continue
		}
		if s.names.asked != r.rev && !s.names.puts {
			// Of a range, and of a delete, which may have found nothing, only progress shows that all has come.
			s.names.asked, s.orders.Ask = r.rev, true
		}
		return true
	}
	return false
}

func contains(evs []*mvccpb.Event, key []byte) bool {
	for _, ev := range evs {
		if string(ev.Kv.Key) == string(key) {
			return true
		}
	}
	return false
}

// names are what the manifests of one revision say was written.
type names struct {
	rev     int64
	decoder format.ManifestDecoder
	keys    []keyspace.Range
	puts    bool  // nothing but single keys was written, and none was deleted
	asked   int64 // the last revision that progress was asked for at once
}

func (n *names) of(r *revision) []keyspace.Range {
	if n.rev == r.rev {
		return n.keys
	}
	n.rev, n.keys, n.puts = r.rev, n.keys[:0], true
	n.decoder.Reset()
	for _, ev := range r.events {
		if kind := format.KindOf(ev.Kv.Key); kind == format.KindManifest || kind == format.KindNested {
			_ = n.decoder.Decode(ev.Kv.Value) // the log says what is wrong with it
		}
	}
	for i := range n.decoder.Entries {
		for j := range n.decoder.Entries[i].Names {
			if name := &n.decoder.Entries[i].Names[j]; name.Writes() {
				n.keys = append(n.keys, name.Keys())
				n.puts = n.puts && name.Touch == format.TouchPut && n.keys[len(n.keys)-1].Single()
			}
		}
	}
	return n.keys
}
