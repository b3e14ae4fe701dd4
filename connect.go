package metaetcd

import (
	"context"
	"errors"

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/metaetcd/metaetcd/internal/cluster/configfile"
	"github.com/metaetcd/metaetcd/internal/cluster/directory"
	"github.com/metaetcd/metaetcd/internal/cluster/topology"
	"github.com/metaetcd/metaetcd/internal/keyspace"
)

// Connect opens the meta cluster that a configuration file names, or creates it
// if its clusters are empty. The file is that of the metaetcd command, which
// docs/operations/configure.md describes. Connect ignores its sections for
// `metaetcd serve` and `metaetcd node`, and the command's environment variables.
//
// The client owns its connections, and [Client.Close] closes them. It follows
// members that are added or replaced, and a new coordinator, so the file stays
// valid after such changes. Sharding and rules that the file omits are taken
// from the meta cluster.
//
// Each function in adjust may change the settings before anything is dialed,
// for example to set Logger and Metrics. It sees the file's settings and Dial.
// Coordinator and Members are empty, and must stay so.
//
// Connect waits and fails as [New] does, and ctx applies only to the call. For
// a file that is unreadable or invalid, the error wraps [ErrConfig] and the
// cause. After an error there is nothing to close.
func Connect(ctx context.Context, path string, adjust ...func(*Config)) (*Client, error) {
	file, err := configfile.Read(path)
	if err != nil {
		return nil, fileError{err}
	}
	return fileSteps{}.Connect(ctx, file, adjust...)
}

// fileError is a TopologyError of kind ErrConfig that also wraps its cause.
type fileError struct{ cause error }

func (e fileError) Error() string   { return "metaetcd: configuration file: " + e.cause.Error() }
func (e fileError) Unwrap() []error { return []error{invalid("%v", e.cause), e.cause} }

// fileSteps has the steps of Connect that the command and package kube share;
// see package fromfile.
type fileSteps struct{}

func init() { configfile.Library = fileSteps{} }

// Connect is the function Connect for a file that has been read.
func (s fileSteps) Connect(ctx context.Context, file *configfile.File, adjust ...func(*Config)) (*Client, error) {
	settings, err := file.Config()
	if err != nil {
		return nil, fileError{err}
	}
	var dialer configfile.Dialer
	settings.Dial = dialer.Recorded(file)
	cfg := s.Config(settings)
	for _, change := range adjust {
		if change != nil {
			change(&cfg)
		}
	}
	if cfg.Coordinator != nil || len(cfg.Members) > 0 {
		return nil, invalid("Connect takes Coordinator and Members from the file: call New to use clients of your own")
	}

	dialer.Logger = cfg.Logger
	clusters, err := dialer.Connect(ctx, file)
	if err != nil {
		return nil, fileError{err}
	}
	dialed := s.Config(clusters.Config)
	cfg.Coordinator, cfg.Members = dialed.Coordinator, dialed.Members
	c, err := newCompleted(ctx, cfg, file)
	if err != nil {
		_ = clusters.Close() // err says more
		return nil, err
	}
	c.clusters = clusters
	return c, nil
}

// newCompleted is New for a file that may give only a part of the placement,
// such as the rules. New compares the whole. If it finds a difference, it has
// written nothing, and is called again with the rest filled in.
func newCompleted(ctx context.Context, cfg Config, file *configfile.File) (*Client, error) {
	c, mismatch := New(ctx, cfg)
	if !errors.Is(mismatch, ErrSharding) && !errors.Is(mismatch, ErrSlots) {
		return c, mismatch
	}
	dir := directory.New(cfg.engine().Clusters()) //nolint:contextcheck // it is closed below
	recorded, err := dir.Newest(ctx, directory.Search{})
	dir.Close()
	if err != nil {
		return nil, errors.Join(mismatch, publicError(err))
	}
	given := specOf(cfg.Sharding, cfg.Placement)
	cfg.Sharding, cfg.Placement = placementOf(file.CompletePlacement(given, file.Names(), recorded))
	return New(ctx, cfg)
}

// Config converts what a file sets.
func (fileSteps) Config(c configfile.Config) Config {
	cfg := Config{
		Coordinator:      c.Coordinator,
		AutoCompaction:   AutoCompaction(c.AutoCompaction),
		SpaceReserve:     c.SpaceReserve,
		MaxTxnOps:        c.MaxTxnOps,
		MemberTxnOps:     c.MemberTxnOps,
		MemberTimeout:    c.MemberTimeout,
		AwayTimeout:      c.AwayTimeout,
		CacheEntries:     c.CacheEntries,
		LogBytes:         c.LogBytes,
		ProgressInterval: c.ProgressInterval,
		Canary:           c.Canary,
	}
	cfg.Sharding, cfg.Placement = placementOf(c.Placement)
	for _, m := range c.Members {
		cfg.Members = append(cfg.Members, Member(m))
	}
	if c.Dial != nil {
		cfg.Dial = func(ctx context.Context, m MemberInfo) (*clientv3.Client, error) {
			return c.Dial(ctx, m.Name, m.Endpoints)
		}
	}
	return cfg
}

func specOf(s Sharding, placement []Rule) topology.Spec {
	return topology.Spec{
		Slots:  s.Slots,
		Policy: keyspace.Policy{Segments: s.Segments, Separator: s.Separator},
		Rules:  rules(placement),
	}
}

// placementOf is the inverse of specOf.
func placementOf(spec topology.Spec) (s Sharding, placement []Rule) {
	for _, r := range spec.Rules {
		placement = append(placement, Rule(r))
	}
	return Sharding{Segments: spec.Policy.Segments, Separator: spec.Policy.Separator, Slots: spec.Slots}, placement
}
