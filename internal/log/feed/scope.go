package feed

import (
	"errors"
	"fmt"

	"go.etcd.io/etcd/api/v3/mvccpb"

	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/keyspace"
	"github.com/metaetcd/metaetcd/internal/log/mergedlog"
)

var (
	// errRevisionSkipped reports that the stream skipped a revision. The caller
	// must begin a new stream, which then watches everything.
	errRevisionSkipped = errors.New("metaetcd: a member's stream has skipped a revision")
	// errRevisionMissing reports that a new stream of all keys has skipped the same
	// revision again, as some etcd versions do with the compacted revision.
	errRevisionMissing = fmt.Errorf("%w: %w: a watch of the member omits a revision", errLog, mergedlog.ErrOverrun)
	// errWatcherLost reports that the leading watcher, which delivers every revision, has ended.
	// The stream cannot continue without it.
	errWatcherLost = errors.New("metaetcd: a member's stream has lost its leading watcher")
)

// watchSpec describes a watcher to open on the stream.
type watchSpec struct {
	ID          int64
	Keys        keyspace.Range
	PrevKV      bool
	DeletesOnly bool
	From        int64 // From is the member revision at which to start, or 0 to start now.
}

// streamActions lists what the caller must do on the stream.
type streamActions struct {
	Open            []watchSpec
	Close           []int64
	RequestProgress bool // RequestProgress tells the caller to request a progress notification now.
	// Waits means that the scope needs a progress notification. The caller must request one after a
	// short delay, if Actions still sets Waits then.
	Waits bool
}

// streamScope decides what a process watches on one member, and assembles
// revisions from the stream's responses. It does no I/O: the caller passes in
// responses and performs the returned actions. It is not safe for concurrent
// use.
//
// A process needs the watched records of every member revision: metaetcd's own small keys, such as
// the manifests, which name the keys that were written. It needs values only for the ranges that
// its clients watch (the wanted ranges). So a stream has a leading watcher, which delivers every
// revision, with either only the watched records or all keys. In the first case, range watchers
// deliver the wanted ranges, as a rangePlan decides. A revision is released to the log once all
// writes that its manifests name in those ranges have arrived. The other writes become unread
// events, for which the log has the key but no value. So do the puts in a range of which only the
// deletes are watched.
//
// For example, clients watch only /pods/, and that range's watcher is synced:
//
//	Watcher  Revision  Delivers                  Result
//	leading  70        a manifest with /pods/a   70 waits for the value
//	leading  71        a manifest with /nodes/n  71 waits behind 70
//	/pods/   70        the put of /pods/a        70 and 71 are released
//
// The write of /nodes/n becomes an unread event.
//
// Invariants:
//
//   - Revisions are released in order, once each and without gaps, because
//     every revision has a watched record. A skipped revision is a foreign
//     write, or the server has lost it (errRevisionSkipped). The next stream
//     then watches everything, so that the log receives or reports it.
//   - A released revision has all events for mergedlog.MemberRevision.Covered.
//     A range watcher that is lost, late or compacted only makes events unread.
//   - Once Covered reports a range, all later revisions of the stream cover it
//     until Leave. So do the revisions that the next stream catches up on,
//     unless their events may be incomplete.
//   - The leading watcher is replaced only when its successor has caught up and
//     all ranges are covered. Likewise, a range watcher is closed only when the
//     watchers that replace it are synced.
//   - A revision waits for a range only if that range's watcher is known to be
//     synced.
type streamScope struct {
	// writes plans the ranges whose puts and deletes are wanted. deletes plans those of which only
	// the deletes are wanted.
	writes, deletes *rangePlan

	begun      bool
	unreliable bool  // unreliable is set if the server may send progress notifications too early.
	sawSkip    bool  // sawSkip is set after a skipped revision, so that the next stream watches all keys.
	lost       int64 // the last revision that a watcher of all keys has skipped
	start      int64 // start is the revision after which the stream began.
	last       int64 // last is the last revision that the leading watcher has delivered.
	released   int64 // released is the last revision that was passed on to the log.
	// lastAtProgress is the value that s.last had when a progress notification last reported a
	// higher revision, or 0. If that happens twice at one value, the leading watcher has skipped a
	// revision.
	lastAtProgress int64

	ids int64 // last watcher ID assigned
	// lastAcked is the last watcher that the server created or rejected. The
	// server responds in order.
	lastAcked int64
	byID      map[int64]*scopeWatcher
	leading   *scopeWatcher
	next      *scopeWatcher // next replaces the leading watcher once it has caught up. It may be nil.
	since     int64         // since is the last revision that the previous leading watcher delivered.
	ranged    bool          // ranged is true while range watchers are in use.
	synced    bool          // synced is true once all range watchers have caught up.
	queue     []revision
	// rangeEvents holds the range watchers' events, by revision, until the revision is released.
	rangeEvents map[int64][]*mvccpb.Event
	// names caches the writes that the manifests of the first queued revision list. The method
	// waits uses them to decide whether more events of that revision may arrive.
	names    names
	coverage coverage
	actions  streamActions
}

// scopeWatcher is one watcher on the stream. It is synced once it has caught up, so that
// the server sends it new events as they happen.
type scopeWatcher struct {
	watchSpec
	everything bool // everything is set if the watcher watches all keys.
	// resumes is set if the watcher was opened with the stream, and must continue where the
	// previous stream stopped.
	resumes bool
	created bool
	since   int64 // The watcher delivers the revisions after w.since.
	// createdAt is the member's revision when the server created a watcher that starts in the past.
	createdAt int64
	complete  int64 // The watcher has delivered all its events up to the revision w.complete.
	from      int64 // from is the revision from which a range watcher is known to be synced, or 0.
	// ahead holds the revisions that the watcher has delivered while it waits, as streamScope.next,
	// to become the leading watcher.
	ahead []revision
}

// revision is a member revision as the leading watcher delivered it.
type revision struct {
	rev    int64
	events []*mvccpb.Event
	all    bool // all is set if the revision has the events of all keys.
}

// newScope returns a scope with no watched ranges.
func newScope() *streamScope {
	return &streamScope{writes: newRangePlan(false), deletes: newRangePlan(true)}
}

// Begin starts a new stream after rev, the last member revision that the log has received, and
// returns the watchers to open. Revisions that the previous stream had not released arrive again.
// reliable says whether the server's progress notifications can be trusted. If not, the stream
// watches all keys.
func (s *streamScope) Begin(rev int64, reliable bool) streamActions {
	s.unreliable = !reliable
	s.begun = true
	s.start = rev
	s.last = rev
	s.released = rev
	s.since = rev
	s.lastAtProgress = 0
	s.byID = map[int64]*scopeWatcher{}
	s.ids, s.lastAcked = 0, 0
	s.next = nil
	s.queue = nil
	s.rangeEvents = map[int64][]*mvccpb.Event{}
	s.names.rev = 0
	s.actions = streamActions{}
	for r := range s.followed() {
		r.watch = nil
	}
	for _, p := range s.plans() {
		p.planWanted()
		s.dropRetired(p)
	}
	s.leading = s.openLeading(s.sawSkip || s.prefersAll())
	s.leading.resumes = true
	s.sawSkip = false
	s.ranged = !s.leading.everything
	if s.ranged {
		for r := range s.followed() {
			s.openRange(r)
			r.watch.from = rev + 1
			r.watch.resumes = true
		}
	}
	s.coverage.forget()
	return s.Actions()
}

// openLeading opens a watcher that delivers every revision. It watches all keys if everything is
// set, and otherwise only metaetcd's watched records.
func (s *streamScope) openLeading(everything bool) *scopeWatcher {
	if !everything {
		return s.open(watchSpec{Keys: format.FollowedRange()})
	}
	w := s.open(watchSpec{Keys: keyspace.From([]byte{format.Reserved}), PrevKV: true})
	w.everything = true
	return w
}

func (s *streamScope) open(spec watchSpec) *scopeWatcher {
	w := &scopeWatcher{watchSpec: spec}
	s.requestWatcher(w, 0)
	s.synced = false
	return w
}

func (s *streamScope) requestWatcher(w *scopeWatcher, from int64) {
	s.ids++
	w.ID = s.ids
	w.From = from
	s.actions.Open = append(s.actions.Open, w.watchSpec)
	s.byID[w.ID] = w
}

func (s *streamScope) close(w *scopeWatcher) {
	if w != nil && s.byID[w.ID] == w {
		delete(s.byID, w.ID)
		s.actions.Close = append(s.actions.Close, w.ID)
	}
}

// Actions returns the actions that have accumulated since the last call.
func (s *streamScope) Actions() streamActions {
	o := s.actions
	s.actions = streamActions{}
	if !s.begun {
		return o
	}
	s.synced = s.synced || s.allSynced(anyRevision)
	o.Waits = s.next != nil || len(s.queue) > 0 || !s.synced
	return o
}

// Created handles the server's response that it has created watcher id at member revision rev. It
// returns the revisions that are ready for the log as a result.
func (s *streamScope) Created(id, rev int64) []mergedlog.MemberRevision {
	s.lastAcked = id
	w := s.byID[id]
	if w == nil {
		return nil
	}
	if w.resumes {
		s.resume(w, rev)
		return nil
	}
	w.created = true
	w.since = rev
	w.complete = max(w.complete, rev)
	if s.last > s.start || rev > s.last {
		s.actions.RequestProgress = true // A progress notification will show whether the new watcher has caught up.
		return nil
	}
	if w != s.next { // Nothing has been written since the stream began, so a new range watcher is synced at once.
		s.markSynced(w)
	}
	s.promoteNext()
	return s.release()
}

// Rejected handles the server's refusal to create a watcher, and returns the revisions that are
// ready for the log as a result. The response has no ID, so it applies to the oldest unacknowledged
// watcher. Revisions do not wait for a rejected range, and the next stream requests it again.
// Rejected fails with errWatcherLost if the server has refused the leading watcher, the one that
// delivers every revision, because the stream cannot continue without it.
func (s *streamScope) Rejected() ([]mergedlog.MemberRevision, error) {
	s.lastAcked++
	w := s.byID[s.lastAcked]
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
	s.coverage.forget()
	return s.release(), nil
}

// resume handles the creation, at member revision rev, of a watcher that must deliver every
// revision after s.start. Such a watcher is first opened at the server's current revision. If that
// turns out to be above s.start, resume reopens it from s.start+1. Asking for s.start+1 at once
// could name a future revision, which would stop the server from reporting progress.
func (s *streamScope) resume(w *scopeWatcher, rev int64) {
	w.created = w.From > 0 || rev <= s.start
	if !w.created {
		s.close(w)
		s.requestWatcher(w, s.start+1)
	} else if w.From > 0 {
		w.createdAt = rev
	}
}

// Resuming reports whether the leading watcher has yet to deliver revisions from before its
// creation. It must be called after Begin.
func (s *streamScope) Resuming() bool { return !s.leading.created || s.last < s.leading.createdAt }

// Events handles the events of one or more whole revisions from watcher id, and returns the
// revisions that are ready for the log as a result.
func (s *streamScope) Events(id int64, evs []*mvccpb.Event) ([]mergedlog.MemberRevision, error) {
	w := s.byID[id]
	for w != nil && len(evs) > 0 {
		rev := evs[0].Kv.ModRevision
		n := 1
		for n < len(evs) && evs[n].Kv.ModRevision == rev {
			n++
		}
		if err := s.take(w, revision{rev, evs[:n:n], w.everything}); err != nil {
			return nil, err
		}
		evs = evs[n:]
	}
	s.promoteNext()
	return s.release(), nil
}

// take stores one revision that a watcher has delivered.
func (s *streamScope) take(w *scopeWatcher, r revision) error {
	w.complete = max(w.complete, r.rev)
	switch {
	case w == s.leading:
		return s.lead(r)
	case w == s.next:
		w.ahead = append(w.ahead, r)
	case r.rev > s.released:
		s.rangeEvents[r.rev] = append(s.rangeEvents[r.rev], r.events...)
		fallthrough
	default:
		s.markSynced(w)
	}
	return nil
}

// lead queues the leading watcher's next revision. It fails if the watcher has skipped a
// revision.
func (s *streamScope) lead(r revision) error {
	switch {
	case r.rev <= s.last:
		return nil
	case r.rev > s.last+1 && r.all && s.lost == s.last+1:
		return errRevisionMissing
	case r.rev > s.last+1:
		if r.all {
			s.lost = s.last + 1
		}
		s.sawSkip = true
		return errRevisionSkipped
	}
	s.last = r.rev
	s.queue = append(s.queue, r)
	return nil
}

// markSynced records that a range watcher is delivering current events.
func (s *streamScope) markSynced(w *scopeWatcher) {
	if w.from == 0 {
		w.from = max(s.last, w.complete) + 1
		s.coverage.forget()
	}
}

// Progress handles a notification that all created watchers have delivered everything up to rev,
// and returns the revisions that are ready for the log as a result. It fails with
// errRevisionSkipped if the leading watcher has missed a revision. A premature notification is
// harmless: it only changes which ranges a revision waits for.
func (s *streamScope) Progress(rev int64) ([]mergedlog.MemberRevision, error) {
	for _, w := range s.byID {
		if !w.created {
			continue
		}
		if w.complete < rev && rev <= w.createdAt {
			// The server may have sent this notification before it created the watcher, whose
			// earlier events are then still to come. So rely on the watcher only after rev.
			w.from = rev + 1
			s.coverage.forget()
		}
		w.complete = max(w.complete, rev)
		if w != s.leading && w != s.next {
			s.markSynced(w)
		}
	}
	if rev > s.last && s.leading.created && !s.leading.everything {
		if s.lastAtProgress == s.last && s.last > 0 {
			// The member has later revisions, but they changed no record that the leading watcher
			// watches.
			s.sawSkip = true
			return nil, errRevisionSkipped
		}
		s.lastAtProgress = s.last
	}
	s.dropUnused()
	s.promoteNext()
	return s.release(), nil
}

// Lost handles the server's cancellation of a watcher, and returns the revisions that are ready for
// the log as a result. It reopens the watcher if it is still needed, but fails with errWatcherLost
// for the leading watcher.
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
		s.switchLeading()
		s.follow()
	default:
		for r := range s.followed() {
			if r.watch == w {
				s.openRange(r)
			}
		}
	}
	s.coverage.forget()
	return s.release(), nil
}

// promoteNext makes s.next the leading watcher, once it has caught up with the current one. If
// s.next does not watch all keys, the range watchers must be synced too.
func (s *streamScope) promoteNext() {
	w := s.next
	if w == nil || !w.created {
		return
	}
	caughtUp := w.since <= s.last && s.last <= w.complete
	if !caughtUp || (!w.everything && !s.allSynced(s.last+1)) {
		return
	}
	s.close(s.leading)
	s.leading, s.next = w, nil
	s.since = s.last
	for _, r := range w.ahead {
		// Queue only consecutive revisions. If one is missing, streamScope.lead reports the skip at
		// the next event.
		if r.rev == s.last+1 {
			s.last = r.rev
			s.queue = append(s.queue, r)
		}
	}
	w.ahead = nil
}

// allSynced reports whether all range watchers are synced from rev on. It returns true if the
// stream watches all keys or is switching to that, because it then needs no range watchers.
func (s *streamScope) allSynced(rev int64) bool {
	if s.target().everything {
		return true
	}
	for r := range s.followed() {
		if !r.covers(rev) {
			return false
		}
	}
	return true
}

// release dequeues and returns the revisions at the head of the queue that wait for no range
// watcher.
func (s *streamScope) release() (out []mergedlog.MemberRevision) {
	n := 0
	for ; n < len(s.queue) && (s.queue[n].all || !s.waits(&s.queue[n])); n++ {
		r := &s.queue[n]
		m := mergedlog.MemberRevision{Rev: r.rev, Events: r.events}
		if !r.all {
			covered := s.coverageAt(r.rev)
			m.Scoped = true
			m.Covered, m.CoveredDeletes = covered.writes, covered.deletes
			for _, ev := range s.rangeEvents[r.rev] {
				if m.CoveredFor(ev.Type == mvccpb.Event_DELETE).Contains(ev.Kv.Key) {
					m.Events = append(m.Events, ev)
				}
			}
		}
		delete(s.rangeEvents, r.rev)
		s.released = r.rev
		out = append(out, m)
	}
	clear(s.queue[:n])
	s.queue = s.queue[n:]
	if len(s.queue) == 0 {
		s.queue = nil
		if s.ranged && s.target().everything && s.leading.everything {
			s.closeRanges()
		}
	}
	return out
}
