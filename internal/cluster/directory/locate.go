package directory

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/metaetcd/metaetcd/internal/clock"
	"github.com/metaetcd/metaetcd/internal/cluster/topology"
	"github.com/metaetcd/metaetcd/internal/etcd/wire"
	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// Grace is how long a cluster gets to respond if it may be switched off for good.
const Grace = time.Second

// place is a cluster, and the two addresses at which it may be. Endpoints that differ
// from the recorded ones prove nothing, because they may lead to the same cluster
// through a proxy.
type place struct {
	*entry
	name       string
	id         wire.Identity
	configured *clientv3.Client // may be nil
	replaced   bool             // so the configured client may lead to a predecessor
}

// Named returns the member of a name, which may be joining or retired. Its number is
// 0 if t does not know it.
func Named(t format.TopologyRecord, name string) format.TopologyMember {
	m := format.TopologyMember{Number: t.NumberOf(name), Name: name}
	for _, period := range slices.Backward(t.State().Past) {
		m.Number = cmp.Or(m.Number, period.Layout.Number(name))
	}
	return m
}

func keyOf(t format.TopologyRecord, name string) key {
	return key{Named(t, name), t.State().EtcdIDs[name]}
}

func (d *Directory) member(t format.TopologyRecord, name string) place {
	k := keyOf(t, name)
	id := topology.IdentityOf(t, k.TopologyMember)
	return place{d.entry(k, t.Version(), t.State().Endpoints[name]), name, id, d.configured(name), id.Run != ""}
}

func (d *Directory) coordinator(t format.TopologyRecord) place {
	recorded := t.CoordinatorEndpoints()
	return place{d.entry(key{}, t.Version(), recorded), "", topology.CoordinatorOf(t), d.cfg.Coordinator, recorded != nil}
}

// onlyConfigured reports whether the recorded endpoints add nothing to the
// configured client.
func (p place) onlyConfigured() bool {
	return p.configured != nil && (len(p.recorded) == 0 || slices.Equal(p.recorded, wire.Endpoints(p.configured)))
}

func (p place) missing(err error) error {
	want := fmt.Sprintf("a client for %q", p.recorded)
	return &topology.Error{Kind: topology.ErrMissingMember, Member: p.name, Want: want, Got: err.Error()}
}

// connect returns the connection to a place through a client, or nil if that is nil.
func (d *Directory) connect(p place, cli *clientv3.Client) *Conn {
	if cli == nil {
		return nil
	}
	return d.Of(p.name, cli).Only(p.id)
}

// likeliest returns the client that most likely leads to a place, or nil. sure
// reports that it has shown so.
func (d *Directory) likeliest(p place) (cli *clientv3.Client, sure bool) {
	d.mu.Lock()
	defer d.mu.Unlock()
	if p.replaced || p.adopted {
		cli = cmp.Or(p.found, p.dialed, p.configured)
	} else {
		cli = cmp.Or(p.configured, p.found, p.dialed)
	}
	return cli, cli != nil && cli == p.found
}

// misses says why each address has not led to a cluster. Those that were not tried
// are nil.
type misses struct{ configured, undialed, recorded error }

// locate returns the connection through the configured client or the recorded
// endpoints, whichever first shows that it leads to the cluster, or nil. If patient,
// it dials only once the configured client has failed. Each gets wait to respond.
func (d *Directory) locate(ctx context.Context, p place, patient bool, wait time.Duration) (*Conn, misses) {
	var why misses
	probe := func(ctx context.Context, conn *Conn) error {
		ctx, cancel := context.WithTimeout(ctx, wait)
		defer cancel()
		_, err := conn.Probe(ctx)
		return wire.WithMember(p.name, err)
	}
	var ways []func(context.Context) (*Conn, error)
	tried := make(chan struct{})
	if conn := d.connect(p, p.configured); conn != nil {
		ways = append(ways, func(ctx context.Context) (*Conn, error) {
			defer close(tried)
			why.configured = probe(ctx, conn)
			return conn, why.configured
		})
	}
	if !p.onlyConfigured() {
		ways = append(ways, func(ctx context.Context) (conn *Conn, err error) {
			if patient && p.configured != nil {
				if <-tried; why.configured == nil {
					return nil, context.Canceled
				}
			}
			if conn, why.undialed = d.dial(ctx, p); why.undialed != nil {
				return nil, why.undialed
			}
			why.recorded = probe(ctx, conn)
			return conn, why.recorded
		})
	}
	conn, failures := syncutil.Quickest(ctx, len(ways), func(ctx context.Context, i int) (*Conn, error) { return ways[i](ctx) })
	if len(failures) > 0 {
		return nil, why
	}
	d.mu.Lock()
	defer d.mu.Unlock()
	p.found = conn.Client
	return conn, misses{}
}

// Known returns the connection that most likely leads to a member, or nil if that
// would have to be dialed.
func (d *Directory) Known(t format.TopologyRecord, name string) *Conn {
	p := d.member(t, name)
	cli, _ := d.likeliest(p)
	return d.connect(p, cli)
}

// Assume is Known, but dials if it must. It fails with ErrMissingMember if there is
// no client, and sends nothing.
func (d *Directory) Assume(ctx context.Context, t format.TopologyRecord, name string) (*Conn, error) {
	if conn := d.Known(t, name); conn != nil {
		return conn, nil
	}
	d.dialing.Lock()
	defer d.dialing.Unlock()
	return d.Recorded(ctx, t, name)
}

// Recorded returns the connection to a member's recorded endpoints.
func (d *Directory) Recorded(ctx context.Context, t format.TopologyRecord, name string) (*Conn, error) {
	p := d.member(t, name)
	conn, err := d.dial(ctx, p)
	if err != nil {
		return nil, p.missing(err)
	}
	return conn, nil
}

// Member returns the connection that most likely leads to a member, which may be
// unavailable. A member that was replaced may be at its configured address or at the
// recorded one, so each gets Grace to respond. Member fails with ErrMissingMember if
// it needs a client for the recorded endpoints, and gets none.
func (d *Directory) Member(ctx context.Context, t format.TopologyRecord, name string) (*Conn, error) {
	p := d.member(t, name)
	if _, sure := d.likeliest(p); p.replaced && !sure && p.configured != nil && !p.onlyConfigured() {
		if _, why := d.locate(ctx, p, true, Grace); why.undialed != nil {
			return nil, p.missing(why.undialed)
		}
	}
	return d.Assume(ctx, t, name)
}

// Find returns a connection that has shown that it leads to a member, now or
// earlier. It tries both addresses at once, and waits that long for them.
func (d *Directory) Find(ctx context.Context, t format.TopologyRecord, name string, wait time.Duration) (*Conn, error) {
	return d.find(ctx, d.member(t, name), wait)
}

// FindTarget is Find for the etcd at endpoints that a run has claimed to replace a
// member of t. The member's own client may lead there.
func (d *Directory) FindTarget(
	ctx context.Context, t format.TopologyRecord, name, run string, endpoints []string, wait time.Duration,
) (*Conn, error) {
	own, _ := d.likeliest(d.member(t, name))
	e := d.entry(key{format.TopologyMember{Name: name}, run}, t.Version(), endpoints)
	return d.find(ctx, place{e, name, topology.Identity{ClusterID: t.ClusterID, Name: name, Run: run}, own, true}, wait)
}

func (d *Directory) find(ctx context.Context, p place, wait time.Duration) (*Conn, error) {
	if cli, sure := d.likeliest(p); sure {
		return d.connect(p, cli), nil
	}
	ctx, cancel := context.WithTimeout(ctx, wait)
	defer cancel()
	conn, why := d.locate(ctx, p, false, wait)
	if why.undialed != nil && why.configured == nil {
		return nil, p.missing(why.undialed)
	}
	if why.undialed != nil {
		return nil, fmt.Errorf("%w; no client for %q: %v", why.configured, p.recorded, why.undialed) //nolint:errorlint // not the cause
	}
	return conn, cmp.Or(why.recorded, why.configured)
}

// Addresses returns a connection to each address at which a member may be.
func (d *Directory) Addresses(ctx context.Context, t format.TopologyRecord, name string) (all []*Conn) {
	p := d.member(t, name)
	if p.configured != nil {
		all = append(all, d.connect(p, p.configured))
	}
	if !p.onlyConfigured() {
		if conn, err := d.dial(ctx, p); err == nil {
			all = append(all, conn)
		}
	}
	return all
}

// Coordinator returns the connection to t's coordinator, if that responds within
// Grace. The error is of the kind ErrWrongCoordinator if waiting is unlikely to help.
func (d *Directory) Coordinator(ctx context.Context, t format.TopologyRecord) (*Conn, error) {
	return d.findCoordinator(ctx, t, false)
}

// AwaitCoordinator returns the connection to t's coordinator. If it has to choose
// between two addresses, it waits until one responds or Later fails. leaving says that
// the caller has used another coordinator, which is probably the configured one.
func (d *Directory) AwaitCoordinator(ctx context.Context, t format.TopologyRecord, leaving bool) (*Conn, error) {
	if p := d.coordinator(t); p.onlyConfigured() {
		return d.connect(p, p.configured), nil
	}
	for retry := (syncutil.Backoff{}); ; {
		conn, err := d.findCoordinator(ctx, t, leaving)
		if err == nil {
			return conn, nil
		}
		if later := d.Later(ctx, t); later != nil {
			return nil, later
		}
		if errors.Is(err, topology.ErrWrongCoordinator) || !retry.Wait(ctx) {
			return nil, err
		}
	}
}

// AssumeCoordinator returns the connection that most likely leads to t's coordinator.
// It looks for that only if there are two addresses.
func (d *Directory) AssumeCoordinator(ctx context.Context, t format.TopologyRecord) *Conn {
	p := d.coordinator(t)
	if _, sure := d.likeliest(p); !sure && !p.onlyConfigured() {
		d.locate(ctx, p, true, Grace)
	}
	cli, _ := d.likeliest(p)
	return d.connect(p, cli)
}

func (d *Directory) findCoordinator(ctx context.Context, t format.TopologyRecord, leaving bool) (*Conn, error) {
	p := d.coordinator(t)
	conn, why := d.locate(ctx, p, !leaving, Grace)
	if wrong, ok := errors.AsType[*clock.WrongCoordinatorError](why.recorded); ok {
		return nil, topology.WrongCoordinator(t, fmt.Sprintf("%x at %q", wrong.Got, p.recorded))
	}
	if why.undialed != nil && (leaving || wire.IsRefused(why.configured)) {
		return nil, topology.WrongCoordinator(t, fmt.Sprintf("no client for %q: %v", p.recorded, why.undialed))
	}
	return conn, cmp.Or(why.recorded, why.configured)
}
