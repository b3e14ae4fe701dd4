package reshard

import (
	"context"
	"maps"
	"slices"
	"sync"

	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/pkg/v3/notify"

	"github.com/metaetcd/metaetcd/internal/etcd/wire"
	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/log/mergedlog"
	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// maxChanged bounds the changed keys in memory. Beyond it, the watches wait.
const maxChanged = 100_000

// smallBytes is the size up to which maxChunk values may be read at once.
const smallBytes = 32 << 10

// changes names what may differ between the sources and the targets.
type changes struct {
	keys   [][]byte
	large  [][]byte // further keys, whose values or copies may exceed smallBytes
	leases []int64
}

// follower collects the moving keys and the lease records that change on the
// sources. It follows each by its own revisions, because the merged log stands
// still in a freeze. It is safe for concurrent use.
type follower struct {
	sources []*Member
	stopper *syncutil.Stopper // stops when a watch fails
	moved   *notify.Notifier  // fires when changed or reached does

	mu      sync.Mutex
	changed map[string]bool // true for a key of changes.large
	leases  map[int64]struct{}
	reached []int64 // by source
}

// follow starts to follow the sources from their current revisions. The caller
// must call stop.
func follow(ctx context.Context, sources []*Member, routes router) (*follower, error) {
	from, err := revisions(ctx, sources)
	if err != nil {
		return nil, err
	}
	f := &follower{
		sources: sources,
		stopper: syncutil.NewStopper(ctx),
		moved:   notify.NewNotifier(),
		changed: map[string]bool{},
		leases:  map[int64]struct{}{},
		reached: from,
	}
	for i, source := range sources {
		next := from[i] + 1
		f.stopper.Spawn(func() { //nolint:contextcheck // the stopper's context derives from ctx
			err := source.History.Watch(f.stopper.Context(), next, false, func(r mergedlog.MemberRevision) (bool, error) {
				return true, f.record(i, r, routes)
			})
			f.stopper.Stop(wire.WithMember(source.Name, err))
		})
	}
	return f, nil
}

func (f *follower) stop() {
	f.stopper.Stop(context.Canceled)
	f.stopper.Wait()
}

// revisions returns the members' current revisions.
func revisions(ctx context.Context, members []*Member) ([]int64, error) {
	revs := make([]int64, len(members))
	return revs, syncutil.FanOut(ctx, len(members), func(ctx context.Context, i int) (err error) {
		revs[i], err = members[i].revision(ctx)
		return err
	})
}

// record notes one revision of the i-th source, once there is room for more keys.
func (f *follower) record(i int, r mergedlog.MemberRevision, routes router) error {
	defer f.moved.Notify()
	for {
		taken := f.moved.Receive()
		if f.tryRecord(i, r, routes) {
			return nil
		}
		if err := syncutil.Await(f.stopper.Context(), taken); err != nil {
			return err
		}
	}
}

func (f *follower) tryRecord(i int, r mergedlog.MemberRevision, routes router) bool {
	f.mu.Lock()
	defer f.mu.Unlock()
	if len(f.changed) >= maxChanged {
		return false
	}
	for _, ev := range r.Events {
		switch key := ev.Kv.Key; format.KindOf(key) {
		case format.KindUser:
			if way := routes.of(key); way.from == f.sources[i].Name && way.to != way.from {
				large := len(ev.Kv.Value) > smallBytes || ev.Type == mvccpb.Event_DELETE
				f.changed[string(key)] = f.changed[string(key)] || large
			}
		case format.KindLease:
			f.leases[format.LeaseOf(key)] = struct{}{}
		}
	}
	f.reached[i] = r.Rev
	return true
}

// take waits until the watches have reached the sources' revisions, if any are
// given, and returns what has changed since the last call. It returns early, with
// complete false, if too many keys have.
func (f *follower) take(ctx context.Context, revs []int64) (c changes, complete bool, err error) {
	for {
		moved := f.moved.Receive()
		if f.stopper.Stopped() {
			return c, false, f.stopper.Cause()
		}
		if c, complete, ok := f.tryTake(revs); ok {
			f.moved.Notify()
			return c, complete, nil
		}
		select {
		case <-moved:
		case <-f.stopper.Context().Done():
		case <-ctx.Done():
			return c, false, ctx.Err()
		}
	}
}

func (f *follower) tryTake(revs []int64) (c changes, complete, ok bool) {
	f.mu.Lock()
	defer f.mu.Unlock()
	complete = true
	for i, rev := range revs {
		complete = complete && f.reached[i] >= rev
	}
	if !complete && len(f.changed) < maxChanged {
		return c, false, false
	}
	for key, large := range f.changed {
		if large {
			c.large = append(c.large, []byte(key))
		} else {
			c.keys = append(c.keys, []byte(key))
		}
	}
	c.leases = slices.Collect(maps.Keys(f.leases))
	clear(f.changed)
	clear(f.leases)
	return c, complete, true
}

// putBack adds changes that may not have been copied.
func (f *follower) putBack(c changes) {
	f.mu.Lock()
	defer f.mu.Unlock()
	for _, key := range c.keys {
		if _, again := f.changed[string(key)]; !again {
			f.changed[string(key)] = false
		}
	}
	for _, key := range c.large {
		f.changed[string(key)] = true
	}
	for _, id := range c.leases {
		f.leases[id] = struct{}{}
	}
}
