package history

import (
	"context"
	"sync"
	"time"

	"github.com/metaetcd/metaetcd/internal/syncutil"
)

const (
	// recentFor is how long the result of a read is kept for other callers.
	recentFor = time.Second
	// maxRecent limits the results that are kept.
	maxRecent = 256
)

// recent lets callers share a read of the past that they all need at about the same time, as the
// watch streams of a process do. The past does not change, so one caller's successful read is valid
// for every caller. The zero value is ready to use.
type recent[K comparable, V any] struct {
	mu    sync.Mutex
	reads map[K]*recentRead[V]
}

type recentRead[V any] struct {
	done  chan struct{} // closed once the other fields are set
	value V
	err   error
}

// get returns the result of a recent read with the same key, or else calls read. The caller must
// not modify the result.
func (r *recent[K, V]) get(ctx context.Context, key K, read func() (V, error)) (value V, _ error) {
	for {
		x, first := r.enter(key)
		switch {
		case x == nil:
			return read()
		case first:
			x.value, x.err = read()
			r.finish(key, x)
			return x.value, x.err
		}
		if err := syncutil.Await(ctx, x.done); err != nil {
			return value, err
		}
		// Share only a successful read, and otherwise try again. An error may only mean that the
		// other caller's context has ended.
		if x.err == nil {
			return x.value, nil
		}
	}
}

// enter returns the shared read for a key, and whether the caller is the first and must
// perform it. It returns nil if maxRecent other reads are already kept.
func (r *recent[K, V]) enter(key K) (_ *recentRead[V], first bool) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if x := r.reads[key]; x != nil || len(r.reads) >= maxRecent {
		return x, false
	}
	if r.reads == nil {
		r.reads = map[K]*recentRead[V]{}
	}
	r.reads[key] = &recentRead[V]{done: make(chan struct{})}
	return r.reads[key], true
}

// finish wakes the callers that wait for a read. It keeps a successful read for recentFor,
// and forgets a failed read at once.
func (r *recent[K, V]) finish(key K, x *recentRead[V]) {
	defer close(x.done)
	forget := func() {
		r.mu.Lock()
		defer r.mu.Unlock()
		delete(r.reads, key)
	}
	if x.err != nil {
		forget()
	} else {
		time.AfterFunc(recentFor, forget)
	}
}
