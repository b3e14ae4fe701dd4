package feed

import (
	"context"
	"sync"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// Compacted is the highest known compacted revision. The zero value is ready to
// use, and it is safe for concurrent use.
type Compacted struct {
	rev syncutil.Watermark

	mu      sync.Mutex
	readers map[*pastReader]struct{}
}

// pastReader is a read at rev, a revision of a past period. A compaction above rev cancels the
// read.
type pastReader struct {
	rev    int64
	cancel context.CancelCauseFunc
}

// Load returns the revision, or 0.
func (c *Compacted) Load() int64 { return c.rev.Load() }

// Raise records a compaction at rev, unless a later one is known.
func (c *Compacted) Raise(rev int64) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.rev.Raise(rev)
	for r := range c.readers {
		if r.rev < rev {
			r.cancel(rpctypes.ErrGRPCCompacted)
		}
	}
}

// until returns a context that ends, with etcd's ErrCompacted as the cause, once
// rev is compacted. The caller must call release.
func (c *Compacted) until(rev int64) (_ context.Context, release func()) {
	ctx, cancel := context.WithCancelCause(context.Background())
	r := &pastReader{rev, cancel}
	c.mu.Lock()
	defer c.mu.Unlock()
	if rev < c.Load() {
		cancel(rpctypes.ErrGRPCCompacted)
	}
	if c.readers == nil {
		c.readers = map[*pastReader]struct{}{}
	}
	c.readers[r] = struct{}{}
	return ctx, func() {
		cancel(nil)
		c.mu.Lock()
		defer c.mu.Unlock()
		delete(c.readers, r)
	}
}
