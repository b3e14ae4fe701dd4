package history

import (
	"context"
	"errors"
	"slices"

	"go.etcd.io/etcd/api/v3/mvccpb"

	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/keyspace"
	"github.com/metaetcd/metaetcd/internal/log/mergedlog"
)

// A watch of the past has a scope: the range of user keys whose values it receives. Whatever its
// scope, it receives metaetcd's own records in format.FollowedRange. They include the manifests,
// which name every write, whichever release made it. A write whose value has not arrived becomes an
// unread event, as in the log, and a reader that needs the event reads the value separately. So the
// scope affects the cost, never the result.

var (
	firstUserKey = []byte(format.FirstUserKey)

	noValues  = keyspace.RangeOf(firstUserKey, firstUserKey)
	allValues = keyspace.From(firstUserKey)
)

// scopeOf returns the smallest scope that has all user keys of a set.
func scopeOf(keys keyspace.Set) keyspace.Range {
	hull := keys.Coarsen(1).Ranges()
	if len(hull) == 0 {
		return noValues
	}
	return hull[0].Above(firstUserKey)
}

// errNeedsAllEvents means that a revision cannot be parsed from its manifests.
var errNeedsAllEvents = errors.New("the revision needs a watch of all keys")

// watchScope is like Member.Watch, but receives the events of user keys only within scope. The
// manifests name the other writes (see mergedlog.MemberRevision.Scoped). Unless the scope is empty,
// it can also fail with errOutOfReach, in which case the caller should try another watch.
//
// It switches to a watch of all keys in two cases. One is a revision that changed none of
// metaetcd's watched records, so that the parser can report a write that bypassed metaetcd. The
// other is a revision that writes a key twice (see writesTwice).
func (p *memberHistory) watchScope(
	ctx context.Context, scope keyspace.Range, from int64, prevKV bool, fn func(mergedlog.MemberRevision) (bool, error),
) error {
	if scope.Includes(allValues) {
		return p.watchAll(ctx, from, prevKV, fn)
	}
	values := p.watchValues(ctx, scope, from, prevKV)
	err := p.WatchRange(ctx, format.FollowedRange(), from, false, func(r mergedlog.MemberRevision) (bool, error) {
		if r.Rev < from { // Ignore a progress notification for a revision that has already been handled.
			return true, nil
		}
		marks, err := marksAmong(r.Events)
		skipped := r.Rev > from || len(r.Events) == 0
		if err != nil || skipped || slices.ContainsFunc(marks, writesTwice) {
			return false, errNeedsAllEvents
		}
		r.Scoped = true
		if writesIn(scope, marks) {
			if err := values.addTo(&r); err != nil {
				return false, err
			}
		}
		from++
		return fn(r)
	})
	values.close()
	if errors.Is(err, errNeedsAllEvents) {
		return p.watchAll(ctx, from, prevKV, fn)
	}
	return err
}

// watchAll is like Member.Watch, but verifies that no revision is missing. Like a feed's
// stream, it asks again for a revision that the server has skipped. If the server skips it
// twice, as some versions do with the compacted revision, it counts as compacted.
func (p *memberHistory) watchAll(ctx context.Context, from int64, prevKV bool, fn func(mergedlog.MemberRevision) (bool, error)) error {
	next := max(from, firstWrittenRevision)
	for missed := int64(0); ; missed = next {
		skipped := false
		err := p.Watch(ctx, next, prevKV, func(r mergedlog.MemberRevision) (bool, error) {
			if skipped = r.Rev > next; skipped {
				return false, nil
			}
			next++
			return fn(r)
		})
		if !skipped {
			return err
		}
		if next == missed {
			return &MemberCompactedError{Rev: next}
		}
	}
}

// firstWrittenRevision is the first revision of an etcd that has events.
const firstWrittenRevision = 2

// marksAmong decodes the manifests among the records of a revision.
func marksAmong(records []*mvccpb.Event) ([]format.Mark, error) {
	var manifests format.ManifestDecoder
	for _, ev := range records {
		if kind := format.KindOf(ev.Kv.Key); kind != format.KindManifest && kind != format.KindNested {
			continue
		}
		if err := manifests.Decode(ev.Kv.Value); err != nil {
			return nil, err
		}
	}
	return manifests.Entries, nil
}

// writesIn reports whether the marks name a write that may be in the scope.
func writesIn(scope keyspace.Range, marks []format.Mark) bool {
	for _, mark := range marks {
		if slices.ContainsFunc(mark.Names, func(n format.Name) bool { return n.Writes() && scope.Overlaps(n.Keys()) }) {
			return true
		}
	}
	return false
}

// writesTwice reports whether a mark may both put and delete the same key. A watch with a scope
// cannot represent that, because its revisions have only one event for each key. Writers split such
// a transaction over several member revisions, but the history of an upgraded cluster can have it
// in one revision.
func writesTwice(mark format.Mark) bool {
	var ranges []keyspace.Range
	for _, n := range mark.Names {
		if n.Touch == format.TouchDelete {
			ranges = append(ranges, n.Keys())
		}
	}
	deleted := keyspace.SetOf(ranges...)
	return slices.ContainsFunc(mark.Names, func(n format.Name) bool { return n.Touch == format.TouchPut && deleted.Overlaps(n.Keys()) })
}

// valueWatch receives the events, with values, of the user keys in a scope. It has its own gRPC
// stream, so that the process can stop reading it while it is ahead of the watch of the manifests.
type valueWatch struct {
	scope keyspace.Set
	stop  context.CancelFunc
	revs  chan mergedlog.MemberRevision // revs is closed when the watch has ended and w.err is set.
	err   error
	last  mergedlog.MemberRevision // the last revision received from revs
}

// watchValues starts a valueWatch, which the caller must close.
func (p *memberHistory) watchValues(ctx context.Context, scope keyspace.Range, from int64, prevKV bool) *valueWatch {
	ctx, stop := context.WithCancel(ctx)
	w := &valueWatch{scope: keyspace.SetOf(scope), stop: stop, revs: make(chan mergedlog.MemberRevision)}
	go func() {
		defer close(w.revs)
		if scope.Empty() {
			return
		}
		w.err = p.WatchRange(ctx, scope, from, prevKV, func(r mergedlog.MemberRevision) (bool, error) {
			w.revs <- r
			return true, ctx.Err()
		})
		// Make the reader try another watch instead of failing, because the watch of the manifests
		// may already be past the compacted revision.
		if isCompacted(w.err) {
			w.err = errOutOfReach
		}
	}()
	return w
}

func (w *valueWatch) close() {
	w.stop()
	for range w.revs { // Wait until the watch has ended.
	}
}

// addTo waits until the watch has reached r's revision, and adds the scope's events to r. A delete
// may have matched no key, and then has no event, so a progress notification ends the wait too. But
// old etcd servers send progress notifications too early. So addTo sets r.Covered, which promises
// that r has all events of the scope, only if an event has ended the wait.
func (w *valueWatch) addTo(r *mergedlog.MemberRevision) error {
	for w.last.Rev < r.Rev {
		next, open := <-w.revs
		if !open {
			return w.err
		}
		w.last = next
	}
	if len(w.last.Events) > 0 {
		r.Covered = w.scope
	}
	if w.last.Rev == r.Rev {
		r.Events = append(r.Events, w.last.Events...)
	}
	return nil
}
