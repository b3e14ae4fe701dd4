package feed

import (
	"errors"
	"fmt"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"pgregory.net/rapid"

	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/keyspace"
	"github.com/metaetcd/metaetcd/internal/log/mergedlog"
)

// server models how etcd serves the watchers of one stream. Each watcher
// receives revisions in order, but may lag behind the others. Progress is sent
// only if no watcher lags or starts in the future, and may precede a watcher's
// creation response. That response may overtake earlier ones.
type server struct {
	t                 *rapid.T
	revs              [][]*mvccpb.Event // revision i+1 at i
	keys              map[string]bool
	stamp             int64
	watches           []*fakeWatcher
	progressRequested bool
	out               []response
}

type fakeWatcher struct {
	watchSpec
	announced bool
	createdAt int64 // server revision at creation
	sent      int64
}

func (n *fakeWatcher) wants(ev *mvccpb.Event) bool {
	return n.Keys.Contains(ev.Kv.Key) && (!n.DeletesOnly || ev.Type == mvccpb.Event_DELETE)
}

func interestIn(key string) mergedlog.Interest {
	return mergedlog.Interest{Keys: keyspace.Range{Key: []byte(key)}}
}

type response struct {
	watcher  int64 // 0 for progress
	created  bool
	rev      int64
	events   []*mvccpb.Event
	compacts bool
}

func (s *server) draw(n int) int { return rapid.IntRange(0, n-1).Draw(s.t, "n") }

func (s *server) rev() int64 { return int64(len(s.revs)) }

const letters = "abcdefgh"

func (s *server) key() string { return letters[s.draw(len(letters)):][:1] }

// write commits a revision of a few operations.
func (s *server) write() {
	rev := s.rev() + 1
	var evs []*mvccpb.Event
	var entries []format.Mark
	touched := map[string]bool{}
	for range s.draw(4) {
		s.stamp++
		n := format.Name{Touch: format.TouchPut, Key: []byte(s.key())}
		switch s.draw(6) {
		case 0:
			n.Touch = format.TouchDelete
		case 1:
			n.Touch, n.End = format.TouchDelete, []byte{n.Key[0] + byte(1+s.draw(3))}
		case 2:
			n.Touch = format.TouchCompare
		}
		if slices.ContainsFunc([]byte(letters), func(c byte) bool { k := []byte{c}; return n.Matches(k) && touched[string(k)] }) {
			continue
		}
		entries = append(entries, format.Mark{Stamp: s.stamp, Kind: format.MarkCommitted, Names: []format.Name{n}})
		for _, c := range letters {
			k := string(c)
			if !n.Writes() || !n.Matches([]byte(k)) {
				continue
			}
			touched[k] = true
			ev := &mvccpb.Event{Kv: &mvccpb.KeyValue{Key: []byte(k), ModRevision: rev}}
			if n.Touch == format.TouchDelete {
				if !s.keys[k] {
					continue
				}
				ev.Type = mvccpb.Event_DELETE
			}
			s.keys[k] = ev.Type == mvccpb.Event_PUT
			evs = append(evs, ev)
		}
	}
	evs = append(evs, &mvccpb.Event{Kv: &mvccpb.KeyValue{Key: []byte(format.KeyManifest), Value: format.EncodeManifest(entries...), ModRevision: rev}})
	s.revs = append(s.revs, evs)
}

// apply performs the actions that the scope requests.
func (s *server) apply(o streamActions) {
	for _, w := range o.Open {
		n := &fakeWatcher{watchSpec: w, createdAt: s.rev(), sent: w.From - 1}
		if w.From == 0 {
			n.sent = s.rev()
		}
		s.watches = append(s.watches, n)
	}
	for _, id := range o.Close {
		s.watches = slices.DeleteFunc(s.watches, func(n *fakeWatcher) bool { return n.ID == id })
	}
	s.progressRequested = s.progressRequested || o.RequestProgress
}

// serve may send one pending response.
func (s *server) serve() {
	s.progressRequested = s.progressRequested || s.draw(10) == 0 // the stream's liveness check
	if s.progressRequested && s.draw(3) == 0 {
		s.progressRequested = false
		if !slices.ContainsFunc(s.watches, func(n *fakeWatcher) bool { return n.sent < s.rev() || n.From > s.rev() }) {
			s.out = append(s.out, response{rev: s.rev()})
		}
		return
	}
	if len(s.watches) == 0 {
		return
	}
	n := s.watches[s.draw(len(s.watches))]
	if !n.announced {
		s.announce(n)
		return
	}
	s.send(n)
}

func (s *server) announce(n *fakeWatcher) {
	n.announced = true
	at := len(s.out)
	for at > 0 && !s.out[at-1].created && !s.out[at-1].compacts && s.draw(2) == 0 {
		at--
	}
	s.out = slices.Insert(s.out, at, response{watcher: n.ID, created: true, rev: n.createdAt})
}

func (s *server) send(n *fakeWatcher) {
	for n.sent < s.rev() {
		n.sent++
		if evs := filterEvents(s.revs[n.sent-1], n.wants); len(evs) > 0 {
			s.out = append(s.out, response{watcher: n.ID, rev: s.rev(), events: evs})
			return
		}
	}
}

func filterEvents(evs []*mvccpb.Event, in func(*mvccpb.Event) bool) (out []*mvccpb.Event) {
	for _, ev := range evs {
		if in(ev) {
			out = append(out, ev)
		}
	}
	return out
}

// scopeProcess is a scope together with its expected state.
type scopeProcess struct {
	*server
	scope   *streamScope
	out     int64
	wants   []mergedlog.Interest
	covered map[string]mergedlog.Interest
}

func (p *scopeProcess) begin() {
	p.watches, p.server.out, p.progressRequested = nil, nil, false
	p.apply(p.scope.Begin(p.out, true))
}

// arrive delivers the next response to the scope.
func (p *scopeProcess) arrive() {
	if len(p.server.out) == 0 {
		return
	}
	r := p.server.out[0]
	p.server.out = p.server.out[1:]
	var revs []mergedlog.MemberRevision
	var err error
	switch {
	case r.watcher == 0:
		if slices.ContainsFunc(p.watches, func(n *fakeWatcher) bool { return n.From > 0 && r.rev <= n.createdAt }) ||
			slices.ContainsFunc(p.server.out, func(r response) bool { return r.compacts }) {
			p.covered = map[string]mergedlog.Interest{} // may predate the watcher
		}
		revs, err = p.scope.Progress(r.rev)
	case r.compacts:
		p.covered = map[string]mergedlog.Interest{}
		revs, err = p.scope.Lost(r.watcher)
	case r.created:
		revs = p.scope.Created(r.watcher, r.rev)
	default:
		revs, err = p.scope.Events(r.watcher, r.events)
	}
	if errors.Is(err, errWatcherLost) || errors.Is(err, errRevisionSkipped) {
		// progress that predates the leading watcher looks like a skip
		p.begin()
		return
	}
	require.NoError(p.t, err)
	p.checkReleased(revs)
	p.apply(p.scope.Actions())
	for _, in := range p.wants {
		if rev, ok := p.scope.Covered(in); ok && rev <= p.out {
			p.covered[fmt.Sprint(in)] = in
		}
	}
}

// checkReleased checks the revisions that the scope releases.
func (p *scopeProcess) checkReleased(revs []mergedlog.MemberRevision) {
	for _, r := range revs {
		p.out++
		require.Equal(p.t, p.out, r.Rev, "revisions come in order, without a gap")
		want := filterEvents(p.revs[r.Rev-1], func(ev *mvccpb.Event) bool {
			return !r.Scoped || format.Followed(ev.Kv.Key) || r.CoveredFor(ev.Type == mvccpb.Event_DELETE).Contains(ev.Kv.Key)
		})
		require.ElementsMatch(p.t, namesOf(want), namesOf(r.Events), "revision %d, whole %v", r.Rev, r.Covered.Ranges())
		for _, in := range p.covered {
			lacking := r.CoveredFor(in.DeletesOnly).Outside(in.Keys.Above(firstUserKey))
			require.True(p.t, !r.Scoped || len(lacking) == 0, "revision %d lacks %v, which was covered", r.Rev, in)
		}
	}
}

func namesOf(evs []*mvccpb.Event) (out []string) {
	for _, ev := range evs {
		if s := fmt.Sprintf("%v %q", ev.Type, ev.Kv.Key); !slices.Contains(out, s) {
			// two watchers may deliver one event
			out = append(out, s)
		}
	}
	return out
}

// changeInterest adds or removes a watched range.
func (p *scopeProcess) changeInterest() {
	if n := len(p.wants); n > 0 && p.draw(5) < 2 {
		i := p.draw(n)
		delete(p.covered, fmt.Sprint(p.wants[i]))
		p.scope.Leave(p.wants[i])
		p.wants = slices.Delete(p.wants, i, i+1)
	} else {
		keys := keyspace.RangeOf([]byte(p.key()), nil)
		switch p.draw(8) {
		case 0:
			keys = keyspace.From([]byte{0})
		case 1, 2, 3:
			keys.End = []byte{keys.Key[0] + byte(1+p.draw(4))}
		}
		in := mergedlog.Interest{Keys: keys, DeletesOnly: p.draw(4) == 0}
		p.wants = append(p.wants, in)
		p.scope.Want(in)
	}
	p.apply(p.scope.Actions())
}

// TestScopeModel adds and removes ranges while watchers lag, disconnect and are
// compacted.
func TestScopeModel(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		p := &scopeProcess{server: &server{t: t, keys: map[string]bool{}}, scope: newScope(), covered: map[string]mergedlog.Interest{}}
		for _, plan := range p.scope.plans() {
			plan.maxPlanned = rapid.SampledFrom([]int{1, 2, maxPlannedRanges}).Draw(t, "maxPlanned")
		}
		for range p.draw(5) {
			p.write()
		}
		p.out = p.rev()
		p.begin()
		for range rapid.SampledFrom([]int{20, 100, 400}).Draw(t, "steps") {
			switch x := p.draw(40); {
			case x < 8:
				p.write()
			case x < 22:
				p.serve()
			case x < 35:
				p.arrive()
			case x < 38:
				p.changeInterest()
			case x < 39:
				p.begin() // the stream broke; ranges stay covered
			default:
				if n := len(p.watches); n > 1 { // compaction ends a range's watcher
					if w := p.watches[1+p.draw(n-1)]; w.announced {
						p.server.out = append(p.server.out, response{watcher: w.ID, compacts: true})
						p.watches = slices.DeleteFunc(p.watches, func(o *fakeWatcher) bool { return o == w })
					}
				}
			}
		}
		p.quiesce()
	})
}

// quiesce delivers all responses and checks that the scope has caught up.
func (p *scopeProcess) quiesce() {
	for range 20 {
		for _, n := range p.watches {
			if !n.announced {
				p.announce(n)
			}
			for n.sent < p.rev() {
				p.send(n)
			}
		}
		require.False(p.t, slices.ContainsFunc(p.watches, func(n *fakeWatcher) bool { return n.From > p.rev() }), "an idle server must be able to report progress")
		p.server.out = append(p.server.out, response{rev: p.rev()})
		for len(p.server.out) > 0 {
			p.arrive()
		}
	}
	require.Equal(p.t, p.rev(), p.out, "all revisions are released")
	require.False(p.t, p.scope.Actions().Waits)
	for _, in := range p.wants {
		_, ok := p.scope.Covered(in)
		require.True(p.t, ok, "%v is covered in the end", in)
	}
	for r := range p.scope.followed() {
		needs := func(in mergedlog.Interest) bool { return in.DeletesOnly == r.deletesOnly && in.Keys.Overlaps(r.keys) }
		require.True(p.t, !r.retired && slices.ContainsFunc(p.wants, needs), "%v is still followed", r.keys)
	}
	if len(p.wants) == 0 {
		require.Len(p.t, p.watches, 1)
		require.False(p.t, p.watches[0].PrevKV, "without watches, only the records are followed")
	}
}

// If progress notifications are unreliable, the stream follows all keys,
// whatever is watched.
func TestUnreliableProgress(t *testing.T) {
	s := newScope()
	for _, want := range []bool{false, true} {
		open := s.Begin(7, !want).Open
		require.Len(t, open, 1)
		require.Equal(t, want, open[0].PrevKV)
	}
	s.Want(interestIn("k"))
	require.Empty(t, s.Actions().Open)
	_, covered := s.Covered(interestIn("k"))
	require.True(t, covered)
}

// On an idle member, a new range is covered without a progress notification.
func TestRangesOfAQuietMemberAreCovered(t *testing.T) {
	s, keys := newScope(), interestIn("k")
	s.Begin(7, true)
	s.Want(keys)
	open := s.Actions().Open
	require.Len(t, open, 1)
	_, covered := s.Covered(keys)
	require.False(t, covered)
	s.Created(open[0].ID, 7)
	rev, covered := s.Covered(keys)
	require.True(t, covered)
	require.EqualValues(t, 7, rev)
}

func TestAStreamResumesUntilItHasCaughtUp(t *testing.T) {
	s := newScope()
	first := s.Begin(7, true).Open[0]
	require.True(t, s.Resuming())
	s.Created(first.ID, 9)
	reopened := s.Actions().Open[0]
	s.Created(reopened.ID, 9)
	for rev := int64(8); rev <= 9; rev++ {
		require.True(t, s.Resuming(), "before revision %d", rev)
		_, err := s.Events(reopened.ID, []*mvccpb.Event{{Kv: &mvccpb.KeyValue{Key: []byte(format.KeyFence), ModRevision: rev}}})
		require.NoError(t, err)
	}
	require.False(t, s.Resuming())
}

// A resumed stream may report progress before the server creates its watchers,
// and their creation responses may overtake that report. A delete that they
// have yet to deliver must not be mistaken for one that matched no key.
func TestProgressFromBeforeAWatcher(t *testing.T) {
	s, key := newScope(), []byte("k")
	s.Want(interestIn("k"))
	for _, w := range s.Begin(7, true).Open {
		s.Created(w.ID, 8)
	}
	open := s.Actions().Open
	require.Len(t, open, 2)
	for _, w := range open {
		require.EqualValues(t, 8, w.From)
		s.Created(w.ID, 8)
	}
	revs, err := s.Progress(8)
	require.NoError(t, err)
	require.Empty(t, revs)
	names := format.Mark{Stamp: 1, Kind: format.MarkCommitted, Names: []format.Name{{Touch: format.TouchDelete, Key: key}}}
	revs, err = s.Events(open[0].ID, []*mvccpb.Event{{Kv: &mvccpb.KeyValue{Key: []byte(format.KeyManifest), Value: format.EncodeManifest(names), ModRevision: 8}}})
	require.NoError(t, err)
	for _, r := range revs {
		require.False(t, r.Covered.Contains(key))
	}
}
