// Package check proves what a meta cluster has recorded: it reads everything on all clusters, and says what is wrong and what to do. It writes
// nothing, and the meta cluster may be in use.
//
// Every page of keys is read at one revision of its member, together with what it is checked against, so that what is found there is so. What
// comes and goes while processes work (locks, decisions, records of leases that begin or end) is looked at twice: only what has stayed as it
// was is left behind.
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
	"github.com/metaetcd/metaetcd/internal/clock"
	"github.com/metaetcd/metaetcd/internal/cluster/topology"
	"github.com/metaetcd/metaetcd/internal/cluster/wire"
	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/keyspace"
	"github.com/metaetcd/metaetcd/internal/lease"
	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// Finding is something that is wrong.
type Finding struct {
	Cluster string `json:"cluster"` // the member's name, or "coordinator"
	What    string `json:"what"`
	Todo    string `json:"todo"`
}

const coordinator = "coordinator"

// Report is what a check has come to.
type Report struct {
	Keys     int64     `json:"keys"`
	Leases   int       `json:"leases"`
	Findings []Finding `json:"findings"`
}

// Config says what is checked.
type Config struct {
	Coordinator *clientv3.Client
	Members     []metaetcd.Member
	Topology    format.TopologyRecord // as some member has it

	Timeout  time.Duration // that a cluster may take for each answer
	Patience time.Duration // between the two looks at what comes and goes
	History  int64         // how many of each member's latest revisions are audited; 0: none
	Read     func(keys int)
}

// prompt is a cluster that has to answer each request in time, and may take as long as it likes for all.
type prompt struct {
	pb.KVClient
	within time.Duration
}

// Range implements pb.KVClient.
func (p prompt) Range(ctx context.Context, req *pb.RangeRequest, opts ...grpc.CallOption) (*pb.RangeResponse, error) {
	ctx, cancel := context.WithTimeout(ctx, p.within)
	defer cancel()
	return p.KVClient.Range(ctx, req, opts...)
}

// Txn implements pb.KVClient.
func (p prompt) Txn(ctx context.Context, req *pb.TxnRequest, opts ...grpc.CallOption) (*pb.TxnResponse, error) {
	ctx, cancel := context.WithTimeout(ctx, p.within)
	defer cancel()
	return p.KVClient.Txn(ctx, req, opts...)
}

// checker is one check.
type checker struct {
	Config
	coordinator pb.KVClient
	ring        *keyspace.Ring
	members     []*member
}

// Run checks everything. An error says that it could not be read.
func Run(ctx context.Context, cfg Config) (*Report, error) {
	c := &checker{Config: cfg, coordinator: prompt{wire.KV(cfg.Coordinator), cfg.Timeout}}
	if missing := c.match(); len(missing) > 0 {
		return &Report{Findings: missing}, nil
	}
	r := &Report{}
	seen, err := c.look(ctx)
	if err != nil {
		return nil, err
	}
	r.Leases = len(seen.sentinels)
	r.Findings = c.lasting(seen)
	passing := c.passing(seen)
	pages := make([]pages, len(c.members))
	audits := make([][]Finding, len(c.members))
	g, gctx := errgroup.WithContext(ctx)
	for i, m := range c.members {
		g.Go(func() (err error) {
			rev := seen.members[i].rev
			if audits[i], err = m.auditClock(gctx, max(1, rev-c.History+1), rev); err == nil {
				pages[i], err = m.readKeys(gctx, c.Read)
			}
			return wire.Name(m.name, err)
		})
	}
	if err := g.Wait(); err != nil {
		return nil, err
	}
	for i := range pages {
		r.Keys += pages[i].keys
		r.Findings = slices.Concat(r.Findings, audits[i], pages[i].findings())
	}
	if len(passing) > 0 {
		if err := syncutil.Pause(ctx, c.Patience); err != nil {
			return nil, err
		}
		if seen, err = c.look(ctx); err != nil {
			return nil, err
		}
		r.Findings = append(r.Findings, stayed(passing, c.passing(seen))...)
	}
	return r, nil
}

// match pairs the caller's members with those that are recorded.
func (c *checker) match() (missing []Finding) {
	var names []string
	for _, m := range c.Topology.Members {
		names = append(names, m.Name)
		if !slices.ContainsFunc(c.Members, func(given metaetcd.Member) bool { return given.Name == m.Name }) {
			missing = append(missing, Finding{m.Name, "is recorded as a member and was not given", "name it with --member, or in the file"})
		}
	}
	for _, m := range c.Members {
		if !slices.Contains(names, m.Name) {
			missing = append(missing, Finding{m.Name, "is no member of the meta cluster", "its members are " + strings.Join(names, ", ")})
		}
	}
	if len(missing) > 0 {
		return missing
	}
	r, err := keyspace.NewRing(names, c.Topology.Slots, topology.PolicyOf(c.Topology))
	if err != nil {
		return []Finding{{c.Topology.Member, "its record `topology` cannot be: " + err.Error(), "restore the member"}}
	}
	c.ring = r
	for i, name := range r.Names() {
		at := slices.IndexFunc(c.Members, func(m metaetcd.Member) bool { return m.Name == name })
		c.members = append(c.members, &member{name: name, index: i, kv: prompt{wire.KV(c.Members[at].Client), c.Timeout}, ring: r})
	}
	return nil
}

// sight is what all records said at about one time.
type sight struct {
	clock     clock.Inspection
	foreign   error // the coordinator is not this meta cluster's
	sentinels map[int64]format.LeaseRecord
	members   []*records
}

// look reads the members before the coordinator: so its clock covers every stamp that they show.
func (c *checker) look(ctx context.Context) (*sight, error) {
	s := &sight{members: make([]*records, len(c.members))}
	g, gctx := errgroup.WithContext(ctx)
	for i, m := range c.members {
		g.Go(func() (err error) {
			s.members[i], err = m.readRecords(gctx, c.Timeout)
			return wire.Name(m.name, err)
		})
	}
	if err := g.Wait(); err != nil {
		return nil, err
	}
	var err error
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

// several says how many there are of something, with the first few.
func several(what string, all []string) string {
	const most = 3
	if len(all) <= most {
		return what + " " + strings.Join(all, ", ")
	}
	return fmt.Sprintf("%s %s and %d more", what, strings.Join(all[:most], ", "), len(all)-most)
}
