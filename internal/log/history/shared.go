package history

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"sync"
	"time"

	"github.com/metaetcd/metaetcd/internal/keyspace"
	"github.com/metaetcd/metaetcd/internal/log/mergedlog"
	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// A watch of the past is expensive: etcd reads everything since its start, and sends up to
// nearRevisions revisions at once. So a reader keeps its watch between reads, and readers at about
// the same revision share one watch. That matters after a change of the topology or a restart of
// the process, when all watchers replay about the same revisions.

const (
	// nearRevisions is how many revisions a reader may be ahead of a running watch and still join
	// it.
	nearRevisions = 1000
	// maxScopes is how many watches may read the same revision with values for different key ranges
	// (scopes). A further watch receives all values, so that every later reader can share it. Each
	// watch receives all manifests, so a watch for each of very many ranges would cost more than
	// one shared watch.
	maxScopes = 8
	// A shared watch advances in steps of about pageBytes/stepsPerPage bytes.
	stepsPerPage = 8
	// maxIdle is how long in all a watch may wait for its readers before it is closed. The limit
	// exists because etcd goes on collecting responses for a waiting watch, one every 100 ms, and
	// keeps up to 128 of them in memory.
	maxIdle = 2 * time.Second
)

// errOutOfReach tells a reader that its watch cannot deliver its next revision,
// although another watch may.
var errOutOfReach = errors.New("the revision is out of the shared watch's reach")

// parsedRevision has the events of one member revision. It is immutable.
type parsedRevision struct {
	rev    int64
	events []mergedlog.Event
	bytes  int64
}

// sharedWatches holds the watches of one member that have readers.
type sharedWatches struct {
	mu  sync.Mutex
	all []*sharedWatch
}

// sharedWatch is one watch of a member's history, with a window of the revisions that it has
// received last. It advances by a step whenever the reader that is furthest ahead asks for
// more, so no reader waits for a slower reader. A reader that falls out of the window
// continues on another watch.
type sharedWatch struct {
	scope keyspace.Range
	stop  context.CancelFunc
	done  chan struct{} // closed when the member's watch has ended
	goals chan int64    // Sending a revision on goals makes the watch advance by one step, at most to that revision.
	idle  time.Duration // idle is the total time that the watch has waited for its readers. Only run uses it.

	readers int   // guarded by sharedWatches.mu
	target  int64 // target is the highest revision that any reader must reach. sharedWatches.mu guards it.

	mu         sync.Mutex
	window     []parsedRevision // all revisions in [from, next)
	from, next int64
	bytes      int64 // bytes is the size of w.window.
	running    *step // running is the step in progress, or nil.
	err        error // err says why the watch cannot deliver the revision w.next.
}

// step tracks one advance of a sharedWatch, in which the watch receives further revisions while its
// readers wait.
type step struct {
	ended   chan struct{}
	waiting sync.WaitGroup // waiting counts the readers that have not yet noticed the end of the step.
}

// join returns a shared watch for a reader of the member revisions in [from, target], and opens a
// new watch if no running one fits. The watch delivers values at least for the keys in scope. The
// caller must call leave.
func (p *memberHistory) join(ctx context.Context, scope keyspace.Range, from, target int64) *sharedWatch {
	p.watches.mu.Lock()
	defer p.watches.mu.Unlock()
	var w *sharedWatch
	passing := slices.DeleteFunc(slices.Clone(p.watches.all), func(w *sharedWatch) bool { return !w.canServe(from) })
	if i := slices.IndexFunc(passing, func(w *sharedWatch) bool { return w.scope.Includes(scope) }); i >= 0 {
		w = passing[i]
	} else {
		if len(passing) >= maxScopes {
			scope = allValues
		}
		w = p.openWatch(ctx, scope, from)
		p.watches.all = append(p.watches.all, w)
	}
	w.readers++
	w.target = max(w.target, target)
	return w
}

// leave ends a reader's use of a watch. The last reader closes it.
func (p *memberHistory) leave(w *sharedWatch) {
	p.watches.mu.Lock()
	w.readers--
	unused := w.readers == 0
	if unused {
		p.watches.all = slices.DeleteFunc(p.watches.all, func(other *sharedWatch) bool { return other == w })
	}
	p.watches.mu.Unlock()
	if unused {
		w.stop()
		<-w.done
	}
}

// openWatch starts a watch, which outlives ctx if other readers join it.
func (p *memberHistory) openWatch(ctx context.Context, scope keyspace.Range, from int64) *sharedWatch {
	ctx, stop := context.WithCancel(context.WithoutCancel(ctx))
	w := &sharedWatch{scope: scope, stop: stop, done: make(chan struct{}), goals: make(chan int64, 1), from: from, next: from}
	go func() {
		defer close(w.done)
		w.run(ctx, p, from)
	}()
	return w
}

// run receives the member's revisions, a step at a time, until the watch fails, has waited maxIdle
// for its readers, or is stopped.
func (w *sharedWatch) run(ctx context.Context, p *memberHistory, from int64) {
	var revs []parsedRevision
	var bytes int64
	parser := mergedlog.NewParser(p.id)
	goal, err := w.awaitGoal(ctx)
	if err == nil {
		err = p.watchScope(ctx, w.scope, from, true, func(r mergedlog.MemberRevision) (bool, error) {
			parsed, err := parseRevision(parser, r)
			if err != nil {
				return false, err
			}
			revs = append(revs, parsed)
			bytes += parsed.bytes
			if r.Rev < goal && bytes < p.h.pageBytes/stepsPerPage {
				return true, nil
			}
			w.endStep(revs, p.h.pageBytes, nil)
			revs, bytes = nil, 0
			goal, err = w.awaitGoal(ctx)
			return err == nil, err
		})
	}
	w.endStep(revs, p.h.pageBytes, err)
}

// perRevision estimates the bytes that a parsedRevision occupies in addition to its events.
const perRevision = 64

func parseRevision(parser *mergedlog.Parser, r mergedlog.MemberRevision) (parsedRevision, error) {
	evs, _, err := parser.Parse(&r)
	if errors.Is(err, mergedlog.ErrOverrun) {
		err = &MemberCompactedError{Rev: r.Rev}
	}
	parsed := parsedRevision{rev: r.Rev, events: evs, bytes: perRevision}
	for i := range evs {
		parsed.bytes += evs[i].Size()
	}
	return parsed, err
}

// awaitGoal waits until a reader asks for a step, and returns the member revision at which the step
// must end at the latest. It fails with errOutOfReach once the watch has waited maxIdle in all.
func (w *sharedWatch) awaitGoal(ctx context.Context) (int64, error) {
	began := time.Now()
	select {
	case goal := <-w.goals:
		w.idle += time.Since(began)
		return goal, nil
	case <-time.After(maxIdle - w.idle):
		return 0, errOutOfReach
	case <-ctx.Done():
		return 0, ctx.Err()
	}
}

// endStep publishes a step's revisions, and wakes the readers. An error ends the watch.
// endStep returns only when all waiting readers have woken. Otherwise, with thousands of
// readers, the first to wake would advance the window past those that are still waiting for
// a CPU.
func (w *sharedWatch) endStep(revs []parsedRevision, maxBytes int64, err error) {
	if s := w.publish(revs, maxBytes, err); s != nil {
		close(s.ended)
		s.waiting.Wait()
	}
}

// publish adds revs to the window, and drops earlier revisions while the window exceeds maxBytes.
// If err is not nil, the watch can deliver nothing more. publish returns the step that was running,
// or nil.
func (w *sharedWatch) publish(revs []parsedRevision, maxBytes int64, err error) *step {
	w.mu.Lock()
	defer w.mu.Unlock()
	for _, r := range revs {
		w.bytes += r.bytes
		w.next = r.rev + 1
	}
	kept := w.window
	for len(kept) > 0 && w.bytes > maxBytes {
		w.bytes -= kept[0].bytes
		w.from = kept[0].rev + 1
		kept = kept[1:]
	}
	w.window = slices.Concat(kept, revs) // Build a new slice, because readers may still use the old one.
	w.err = err
	ended := w.running
	w.running = nil
	return ended
}

// canServe reports whether the watch has a revision in its window, or will soon reach it for its
// current readers. The caller holds sharedWatches.mu.
func (w *sharedWatch) canServe(rev int64) bool {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.err == nil && w.from <= rev && rev <= min(w.next+nearRevisions, w.target+1)
}

// read returns one or more member revisions, starting at from. It may advance the watch up to
// target, so the member must have all revisions up to target. read fails like Member.Watch, or with
// errOutOfReach.
func (w *sharedWatch) read(ctx context.Context, from, target int64) ([]parsedRevision, error) {
	for {
		revs, running, err := w.readOrStep(from, target)
		if running == nil {
			return revs, cmp.Or(err, ctx.Err())
		}
		err = syncutil.Await(ctx, running.ended)
		running.waiting.Done()
		if err != nil {
			return nil, err
		}
	}
}

// readOrStep is read without waiting. If the watch has not reached the revision from, readOrStep
// starts a step unless one is running, and returns that step. The caller must wait for the step's
// end, and then call running.waiting.Done.
func (w *sharedWatch) readOrStep(from, target int64) (_ []parsedRevision, running *step, _ error) {
	w.mu.Lock()
	defer w.mu.Unlock()
	switch {
	case from < w.from:
		return nil, nil, errOutOfReach
	case from < w.next:
		i, _ := slices.BinarySearchFunc(w.window, from, func(r parsedRevision, rev int64) int { return cmp.Compare(r.rev, rev) })
		return w.window[i:], nil, nil
	case w.err != nil && from > w.next:
		// The watch has failed before it reached the reader's revision, so another watch may still
		// deliver that revision.
		return nil, nil, errOutOfReach
	case w.err != nil:
		return nil, nil, w.err
	case w.running == nil:
		w.running = &step{ended: make(chan struct{})}
		w.goals <- target
	}
	w.running.waiting.Add(1)
	return nil, w.running, nil
}
