// Package check implements `metaetcd check`, which verifies the data on all etcd
// clusters of a meta cluster. It reports each problem, such as a key on the wrong
// cluster, with a remedy. It writes nothing, and the meta cluster may be in use.
//
// Each page of keys is read at the same etcd revision as the records (metaetcd's own
// keys) that it is checked against, so concurrent writes cause no false findings.
// Some state should exist only briefly: the locks and commit records of transactions,
// and leases that are being granted or revoked. Such state is read twice, and is
// reported only if it has not changed.
//
// A check is valid for one version of the topology, the record that assigns keys to
// clusters. It works at any stage of a resharding. RunCurrent starts over if the
// version has changed by the end of the check.
package check

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc"

	"github.com/metaetcd/metaetcd"
	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/survey"
	"github.com/metaetcd/metaetcd/internal/clock"
	"github.com/metaetcd/metaetcd/internal/cluster/topology"
	"github.com/metaetcd/metaetcd/internal/etcd/wire"
	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/keyspace"
	"github.com/metaetcd/metaetcd/internal/lease"
	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// Finding describes a problem and its remedy.
type Finding struct {
	Cluster string `json:"cluster"` // the member's name, or "coordinator"
	What    string `json:"what"`
	Todo    string `json:"todo"`
}

const coordinator = "coordinator"

// Report is the result of a check.
type Report struct {
	Keys     int64     `json:"keys"`
	Strays   int64     `json:"strays,omitempty"` // of the move under way; not in Keys
	Leases   int       `json:"leases"`
	Findings []Finding `json:"findings"`
}

// Config configures a check.
type Config struct {
	Coordinator *clientv3.Client
	Members     []metaetcd.Member
	Topology    format.TopologyRecord // the current version

	Timeout      time.Duration // for each request
	RecheckDelay time.Duration // between the two reads of transient state
	History      int64         // number of recent revisions to audit on each member

	// Counted is called with the number of keys on each member, and Read with the number
	// of keys in each page. Either may be nil.
	Counted func(keys int64)
	Read    func(keys int)
}

// timeoutKV applies a timeout to each request.
type timeoutKV struct {
	pb.KVClient
	timeout time.Duration
}

// Range implements pb.KVClient.
func (p timeoutKV) Range(
	ctx context.Context, req *pb.RangeRequest, opts ...grpc.CallOption,
) (*pb.RangeResponse, error) {
	ctx, cancel := context.WithTimeout(ctx, p.timeout)
	defer cancel()
	return p.KVClient.Range(ctx, req, opts...)
}

// Txn implements pb.KVClient.
func (p timeoutKV) Txn(ctx context.Context, req *pb.TxnRequest, opts ...grpc.CallOption) (*pb.TxnResponse, error) {
	ctx, cancel := context.WithTimeout(ctx, p.timeout)
	defer cancel()
	return p.KVClient.Txn(ctx, req, opts...)
}

// checker holds the state of one check.
type checker struct {
	Config
	coordinator pb.KVClient
	ring        *keyspace.Ring
	members     []*member // of the layout in force, in the order of ring
	joining     []*member
}

// Run checks the meta cluster. It returns an error only if it cannot read the
// data. The report is void if the topology changes meanwhile; see RunCurrent.
func Run(ctx context.Context, cfg Config) (*Report, error) {
	coordinator := clock.Identity{ClusterID: cfg.Topology.ClusterID, CoordinatorID: cfg.Topology.CoordinatorID}
	c := &checker{Config: cfg, coordinator: timeoutKV{survey.KV(ctx, cfg.Coordinator, coordinator), cfg.Timeout}}
	if missing := c.match(ctx); len(missing) > 0 {
		return &Report{Findings: missing}, nil
	}
	r := &Report{}
	seen, err := c.readView(ctx)
	if err != nil {
		return nil, err
	}
	r.Leases = len(seen.sentinels)
	r.Findings = c.permanent(seen)
	transient := append(c.transient(seen), c.topologyBehind(seen)...)
	pages := make([]keyScan, len(c.members)+len(c.joining))
	audits := make([][]Finding, len(pages))
	g, gctx := errgroup.WithContext(ctx)
	for i, m := range c.members {
		g.Go(func() (err error) {
			// The etcd may have had another use before it became this member, and
			// the history below a cut has foreign writes.
			rev, since := seen.members[i].rev, max(seen.members[i].created, c.Topology.State().Cuts[m.name].Start)
			if audits[i], err = m.auditClock(gctx, max(1, since, rev-c.History+1), rev); err == nil {
				pages[i], err = c.readKeys(gctx, m)
			}
			return wire.WithMember(m.name, err)
		})
	}
	for i, m := range c.joining {
		at := len(c.members) + i
		g.Go(func() (err error) {
			pages[at], audits[at], err = c.checkJoining(gctx, m)
			return wire.WithMember(m.name, err)
		})
	}
	if err := g.Wait(); err != nil {
		return nil, err
	}
	for i := range pages {
		r.Keys, r.Strays = r.Keys+pages[i].keys, r.Strays+pages[i].strays
		r.Findings = slices.Concat(r.Findings, audits[i], pages[i].findings())
	}
	if len(transient) > 0 {
		stalled, err := c.recheck(ctx, seen, transient)
		if err != nil {
			return nil, err
		}
		r.Findings = append(r.Findings, stalled...)
	}
	if r.Findings, err = c.withDamage(ctx, r.Findings); err != nil {
		return nil, err
	}
	return r, nil
}

// recheck reports the transient state of an earlier view that has not changed
// after RecheckDelay.
func (c *checker) recheck(ctx context.Context, earlier *view, found []transient) ([]Finding, error) {
	if err := syncutil.Pause(ctx, c.RecheckDelay); err != nil {
		return nil, err
	}
	later, err := c.readView(ctx)
	if err != nil {
		return nil, err
	}
	if later.epoch() != earlier.epoch() { // each freeze deletes the clock anew
		found = slices.DeleteFunc(found, func(t transient) bool { return t.cluster == coordinator })
	}
	return persisting(found, append(c.transient(later), c.topologyBehind(later)...)), nil
}

// match pairs the configured members with the recorded ones. Members that have
// left may still be configured, and are not read.
func (c *checker) match(ctx context.Context) (missing []Finding) {
	names := survey.InUse(c.Topology)
	for _, name := range names {
		if !slices.ContainsFunc(c.Members, func(given metaetcd.Member) bool { return given.Name == name }) {
			missing = append(missing,
				Finding{name, "is a member but is not configured", "name it with --member, or in the configuration file"})
		}
	}
	for _, m := range c.Members {
		if c.Topology.NumberOf(m.Name) == 0 && !slices.Contains(c.Topology.State().Removed, m.Name) {
			missing = append(missing,
				Finding{m.Name, "is not a member of the meta cluster", "its members are " + strings.Join(names, ", ")})
		}
	}
	if len(missing) > 0 {
		return missing
	}
	owners, err := survey.OwnersOf(c.Topology)
	if err != nil {
		return []Finding{{c.Topology.Member, "its `topology` record is invalid: " + err.Error(), "restore the member"}}
	}
	c.ring = owners.Ring
	for _, name := range names {
		at := slices.IndexFunc(c.Members, func(m metaetcd.Member) bool { return m.Name == name })
		kv := survey.KV(ctx, c.Members[at].Client, topology.IdentityByName(c.Topology, name))
		m := &member{name: name, kv: timeoutKV{kv, c.Timeout}, owners: owners, first: c.Topology.State().First}
		if c.Topology.Layout().Number(name) == 0 {
			c.joining = append(c.joining, m)
		} else {
			c.members = append(c.members, m)
		}
	}
	return nil
}

// view holds the records of all clusters, read at about the same time.
type view struct {
	clock     clock.Inspection
	foreign   error // set if the coordinator is not this meta cluster's
	sentinels map[int64]format.LeaseRecord
	members   []*records
	start     int64 // see readStart
}

// epoch returns the highest epoch of any member.
func (s *view) epoch() (highest int64) {
	for _, r := range s.members {
		highest = max(highest, r.epoch)
	}
	return highest
}

// readView reads the members before the coordinator, so that the clock covers
// every stamp seen on them.
func (c *checker) readView(ctx context.Context) (*view, error) {
	s := &view{members: make([]*records, len(c.members))}
	g, gctx := errgroup.WithContext(ctx)
	for i, m := range c.members {
		g.Go(func() (err error) {
			s.members[i], err = m.readRecords(gctx, c.Timeout)
			return wire.WithMember(m.name, err)
		})
	}
	if err := g.Wait(); err != nil {
		return nil, err
	}
	err := c.superseded(s)
	if err != nil {
		return nil, err
	}
	if s.start, err = c.readStart(ctx, s); err != nil {
		return nil, err
	}
	if s.clock, err = clock.Inspect(ctx, c.coordinator, c.Topology.ClusterID); err != nil {
		if !isForeign(err) {
			return nil, err
		}
		s.foreign = err
		return s, nil
	}
	s.sentinels, err = lease.Sentinels(ctx, c.coordinator)
	return s, err
}

// summarize lists the first few items after what, and counts the rest.
func summarize(what string, all []string) string {
	const maxListed = 3
	if len(all) <= maxListed {
		return what + " " + strings.Join(all, ", ")
	}
	return fmt.Sprintf("%s %s and %d more", what, strings.Join(all[:maxListed], ", "), len(all)-maxListed)
}
