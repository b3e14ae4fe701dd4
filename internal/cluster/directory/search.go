package directory

import (
	"context"
	"errors"
	"iter"
	"slices"
	"sync"
	"time"

	"github.com/metaetcd/metaetcd/internal/clock"
	"github.com/metaetcd/metaetcd/internal/cluster/topology"
	"github.com/metaetcd/metaetcd/internal/etcd/wire"
	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// ErrNoTopology means that the members respond, and none has a topology record.
var ErrNoTopology = errors.New("there is no meta cluster on these members yet; `metaetcd serve` creates one")

// Search narrows the search for a topology. The zero value is valid.
type Search struct {
	// Accept chooses among the configured members' records, which may be of several
	// meta clusters. nil accepts any.
	Accept func(format.TopologyRecord) bool
	// Skip names members that are not asked, because they are known to be lost.
	Skip []string
	// Fallback is the record to start from if no configured member soon gives one.
	// The default is the coordinator's copy.
	Fallback *format.TopologyRecord
}

// Newest returns the version of the topology that is in force, even if the
// configuration describes an earlier version. It fails like Any.
func (d *Directory) Newest(ctx context.Context, s Search) (format.TopologyRecord, error) {
	t, err := d.Any(ctx, s)
	for later := err == nil; later; {
		t, later = d.later(ctx, t, s.Skip)
	}
	return t, err
}

// Any returns the topology record of the first configured member that responds with a
// record. All configured members may have been removed, so if they are slow to
// respond, Any returns the fallback. The fallback is only the second choice, because
// the coordinator may be the wrong one. Any waits for unavailable members until ctx
// ends, and returns ErrNoTopology if all are empty.
func (d *Directory) Any(ctx context.Context, s Search) (none format.TopologyRecord, failure error) {
	members := slices.DeleteFunc(d.Configured(), func(c *Conn) bool { return slices.Contains(s.Skip, c.Name) })
	if len(members) == 0 { // Nothing is worth waiting for.
		return d.afterAll(ctx, s, ErrNoTopology)
	}
	sources := []source{d.LateCopy}
	if s.Fallback != nil {
		sources[0] = func(ctx context.Context) (format.TopologyRecord, error) { return *s.Fallback, holdBack(ctx) }
	}
	for _, m := range members {
		sources = append(sources, m.Topology)
	}
	failure = ErrNoTopology
	pending := len(members)
	for i, r := range ask(ctx, sources) {
		switch accepted := i == 0 || s.Accept == nil || s.Accept(r.TopologyRecord); {
		case r.err == nil && accepted:
			return r.TopologyRecord, nil
		case i == 0:
			continue
		case errors.Is(r.err, format.ErrTopologyFormat): // All members have the same format.
			return none, r.err
		case r.err == nil, errors.Is(r.err, ErrNoTopology):
		case errors.Is(failure, ErrNoTopology), errors.Is(failure, context.DeadlineExceeded):
			failure = r.err // An error that a member returned says more than a timeout.
		}
		if pending--; pending == 0 {
			break
		}
	}
	return d.afterAll(ctx, s, failure)
}

// holdBack pauses for Grace, or for half the time that ctx has left if that is less.
func holdBack(ctx context.Context) error {
	if deadline, ok := ctx.Deadline(); ok {
		return syncutil.Pause(ctx, min(Grace, time.Until(deadline)/2))
	}
	return syncutil.Pause(ctx, Grace)
}

// LateCopy returns the configured coordinator's copy of the topology, once the members
// have had time to respond.
func (d *Directory) LateCopy(ctx context.Context) (format.TopologyRecord, error) {
	if err := holdBack(ctx); err != nil {
		return format.TopologyRecord{}, err
	}
	return d.ConfiguredCoordinator().copied(ctx)
}

// afterAll ends a search in which all members have failed. The coordinator's copy counts
// only if it shows that they are empty because they have left.
func (d *Directory) afterAll(ctx context.Context, s Search, failure error) (format.TopologyRecord, error) {
	if s.Fallback != nil {
		return *s.Fallback, nil
	}
	if errors.Is(failure, ErrNoTopology) {
		ctx, cancel := context.WithTimeout(ctx, Grace)
		defer cancel()
		t, err := d.ConfiguredCoordinator().copied(ctx)
		stays := func(m Member) bool { return !slices.Contains(t.State().Removed, m.Name) }
		if err == nil && !slices.ContainsFunc(d.cfg.Members, stays) {
			return t, nil
		}
	}
	return format.TopologyRecord{}, failure
}

// copied returns the topology that a coordinator has noted, which may be outdated. It
// returns ErrNoTopology if the layout has never changed.
func (c *Conn) copied(ctx context.Context) (format.TopologyRecord, error) {
	kv := c.Only(nil).PlainKV()
	stored, err := wire.RetryTransient(ctx, func(ctx context.Context) ([]byte, error) { return clock.ReadLayout(ctx, kv) })
	switch {
	case err != nil:
		return format.TopologyRecord{}, err
	case stored == nil:
		return format.TopologyRecord{}, ErrNoTopology
	}
	t, err := format.ParseTopology(stored)
	t.Member = ""
	return t, err
}

// Later returns a *topology.LaterVersionError if a cluster soon shows a later version
// than t, and otherwise nil.
func (d *Directory) Later(ctx context.Context, t format.TopologyRecord) error {
	ctx, cancel := context.WithTimeout(ctx, 2*Grace)
	defer cancel()
	if has, later := d.later(ctx, t, nil); later {
		return &topology.LaterVersionError{Record: has}
	}
	return nil
}

// later returns a later version than t from one of its clusters, or else t. After the
// first response, the others get Grace. No single one is final: even the home may be
// an etcd that was replaced and has returned. If the home is skipped, a switch that it
// has committed may have reached only joining members.
func (d *Directory) later(ctx context.Context, t format.TopologyRecord, skip []string) (_ format.TopologyRecord, ok bool) {
	coordinator, _ := d.likeliest(d.coordinator(t))
	sources := []source{d.Of("", coordinator).copied}
	names := t.Layout().Names()
	if slices.Contains(skip, t.Home()) {
		names = append(names, t.Joining()...)
	}
	for _, name := range slices.DeleteFunc(names, func(name string) bool { return slices.Contains(skip, name) }) {
		sources = append(sources, func(ctx context.Context) (format.TopologyRecord, error) {
			conn, err := d.Member(ctx, t, name)
			if err != nil {
				return t, err
			}
			return conn.Topology(ctx)
		})
	}
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	enough := time.AfterFunc(time.Hour, cancel) // The first response shortens it.
	defer enough.Stop()
	responded := sync.OnceFunc(func() { enough.Reset(Grace) })
	for _, r := range ask(ctx, sources) {
		switch {
		case r.err != nil || r.ClusterID != t.ClusterID:
		case r.Version() > t.Version():
			return r.TopologyRecord, true
		default:
			responded()
		}
	}
	return t, false
}

// source reads the topology that one cluster has.
type source func(context.Context) (format.TopologyRecord, error)

type reply struct {
	format.TopologyRecord
	source int
	err    error
}

// ask calls all sources at once, and yields their indexes and replies as they arrive.
// When the loop ends, it cancels the rest and waits for them, so that none dials
// after Close.
func ask(ctx context.Context, sources []source) iter.Seq2[int, reply] {
	return func(yield func(int, reply) bool) {
		var asking sync.WaitGroup
		defer asking.Wait()
		ctx, cancel := context.WithCancel(ctx)
		defer cancel()
		replies := make(chan reply, len(sources))
		for i, read := range sources {
			asking.Go(func() {
				t, err := read(ctx)
				replies <- reply{t, i, err}
			})
		}
		for range sources {
			if r := <-replies; !yield(r.source, r) {
				return
			}
		}
	}
}
