package metaetcd

import (
	"context"
	"errors"
	"slices"

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/metaetcd/metaetcd/internal/cluster/configfile"
	"github.com/metaetcd/metaetcd/internal/cluster/directory"
	"github.com/metaetcd/metaetcd/internal/cluster/topology"
	"github.com/metaetcd/metaetcd/internal/keyspace"
)

// Connect opens the meta cluster that a [configuration file] names, or creates
// it if its clusters are empty. The file is that of the metaetcd command. Connect
// ignores its sections for `metaetcd serve` and `metaetcd node`, and the command's
// environment variables.
//
// The client owns its connections, and [Client.Close] closes them. It follows
// members that are added or replaced, and a new coordinator. The file stays
// valid while one of the members in it still runs at the listed endpoints.
// Sharding and rules that the file omits are taken from the meta cluster.
//
// Each function in adjust may change the settings before anything is dialed,
// for example to set Logger and Metrics. It sees the file's settings and Dial.
// Coordinator and Members are empty, and must stay so. To change endpoints or
// credentials, call [ReadConfig] and [ConnectConfig] instead.
//
// Connect waits and fails as [New] does, and ctx applies only to the call. For
// a file that is unreadable or invalid, the error wraps [ErrConfig] and the
// cause. After an error there is nothing to close.
//
// [configuration file]: https://github.com/metaetcd/metaetcd/blob/main/docs/reference/file.md
func Connect(ctx context.Context, path string, adjust ...func(*Config)) (*Client, error) {
	cfg, err := ReadConfig(path)
	if err != nil {
		return nil, err
	}
	return cfg.connect(ctx, adjust...)
}

// ConnectConfig is [Connect] for a configuration that the program has parsed and
// changed, or built itself. It does not change cfg, which may be used again.
func ConnectConfig(ctx context.Context, cfg *ConnConfig) (*Client, error) {
	if cfg == nil {
		return nil, invalid("the ConnConfig is nil")
	}
	return cfg.connect(ctx)
}

// configError is a TopologyError of kind ErrConfig that also wraps its cause.
type configError struct{ cause error }

func (e configError) Error() string   { return "metaetcd: configuration: " + e.cause.Error() }
func (e configError) Unwrap() []error { return []error{invalid("%v", e.cause), e.cause} }

func (cc *ConnConfig) connect(ctx context.Context, adjust ...func(*Config)) (*Client, error) {
	file, err := cc.clusters()
	if err != nil {
		return nil, configError{err}
	}
	dialer := configfile.Dialer{Options: slices.Clone(cc.DialOptions)}
	cfg := cc.Config
	if cfg.Dial == nil {
		dial := dialer.Recorded(file)
		cfg.Dial = func(ctx context.Context, m MemberInfo) (*clientv3.Client, error) {
			return dial(ctx, m.Name, m.Endpoints)
		}
	}
	for _, change := range adjust {
		if change != nil {
			change(&cfg)
		}
	}
	if cfg.Coordinator != nil || len(cfg.Members) > 0 {
		return nil, invalid("Connect creates the clients in Config.Coordinator and Config.Members: call New to use your own")
	}

	dialer.Logger = cfg.Logger
	clusters, err := dialer.Connect(ctx, file)
	if err != nil {
		return nil, configError{err}
	}
	cfg.Coordinator = clusters.Config.Coordinator
	for _, m := range clusters.Config.Members {
		cfg.Members = append(cfg.Members, Member(m))
	}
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
