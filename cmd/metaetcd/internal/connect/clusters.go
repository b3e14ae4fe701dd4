package connect

import (
	"context"
	"errors"
	"fmt"
	"math"
	"slices"
	"strings"
	"time"

	"go.uber.org/zap"
	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/metaetcd/metaetcd"
	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/cli"
	"github.com/metaetcd/metaetcd/internal/format"
)

// Clusters holds a plain etcd client for each cluster of a meta cluster.
type Clusters struct {
	Coordinator *clientv3.Client
	Members     []metaetcd.Member // sorted by name

	spec    *spec
	timeout time.Duration
	logger  *zap.Logger
	options []grpc.DialOption
}

// Dial creates an etcd client for each cluster. It fails if the flags or the
// password are wrong, but not if a cluster is unavailable.
func (f *Flags) Dial(ctx context.Context, lg *zap.Logger) (_ *Clusters, err error) {
	s, err := f.spec()
	if err != nil {
		return nil, err
	}
	if f.timeout <= 0 {
		return nil, cli.Usagef("--dial-timeout must be more than 0")
	}
	c := &Clusters{spec: s, timeout: f.timeout, logger: lg, options: f.DialOptions}
	defer func() {
		if err != nil {
			_ = c.Close()
		}
	}()
	if c.Coordinator, err = c.dial(ctx, &s.coordinator); err != nil {
		return nil, fmt.Errorf("coordinator: %w", err)
	}
	slices.SortFunc(s.members, func(a, b Member) int { return strings.Compare(a.Name, b.Name) })
	for i := range s.members {
		m := &s.members[i]
		cli, err := c.dial(ctx, &m.Cluster)
		if err != nil {
			return nil, fmt.Errorf("member %s: %w", m.Name, err)
		}
		c.Members = append(c.Members, metaetcd.Member{Name: m.Name, Client: cli})
	}
	return c, nil
}

// window is the largest flow control window that gRPC would grow to. A fixed
// size avoids the pings that gRPC sends to estimate bandwidth.
const window = 16 << 20

func (c *Clusters) dial(ctx context.Context, to *Cluster) (*clientv3.Client, error) {
	tls, err := to.tlsConfig()
	if err != nil {
		return nil, err
	}
	first := &login{}
	options := append([]grpc.DialOption{grpc.WithConnectParams(grpc.ConnectParams{
		Backoff: backoff.DefaultConfig, MinConnectTimeout: 5 * time.Second,
	}), grpc.WithInitialWindowSize(window), grpc.WithInitialConnWindowSize(window), grpc.WithChainUnaryInterceptor(first.unary)}, c.options...)
	plain := func(endpoint string) bool { return strings.HasPrefix(endpoint, "http://") }
	if to.CACert != "" && !slices.ContainsFunc(to.Endpoints, plain) {
		// the option applies to all endpoints
		options = append(options, grpc.WithTransportCredentials(newReloadingTLS(tls, to.CACert)))
	}
	user, password, _ := strings.Cut(to.User, ":")
	cli, err := clientv3.New(clientv3.Config{
		Endpoints: to.Endpoints, TLS: tls, Username: user, Password: password, DialTimeout: c.timeout,
		DialKeepAliveTime: 10 * time.Second, DialKeepAliveTimeout: 5 * time.Second,
		MaxCallSendMsgSize: math.MaxInt32, // the servers enforce their own limits
		DialOptions:        options,
		// clientv3 warns of every failed attempt
		Logger: c.logger.Named("etcd").WithOptions(zap.IncreaseLevel(zap.ErrorLevel)),
		// the client must outlive its users
		Context: context.WithoutCancel(ctx),
	})
	first.opened.Store(true)
	return cli, err
}

// Timeout returns the value of --dial-timeout.
func (c *Clusters) Timeout() time.Duration { return c.timeout }

// Close closes the clients. Close any metaetcd.Client that uses them first.
func (c *Clusters) Close() error {
	var errs []error
	for _, m := range c.Members {
		errs = append(errs, m.Client.Close())
	}
	if c.Coordinator != nil {
		errs = append(errs, c.Coordinator.Close())
	}
	return errors.Join(errs...)
}

// ErrNoMetaCluster means that no meta cluster has been created on the members.
var ErrNoMetaCluster = errors.New("there is no meta cluster on these members yet; `metaetcd serve` creates one")

// Config returns the configuration for metaetcd.New. Sharding options that the
// user omitted come from the recorded topology. fresh reports that there is
// none, so New would create the meta cluster.
func (c *Clusters) Config(ctx context.Context) (cfg metaetcd.Config, fresh bool, err error) {
	cfg = metaetcd.Config{Coordinator: c.Coordinator, Members: c.Members, Logger: c.logger}
	recorded, err := c.Topology(ctx)
	switch {
	case errors.Is(err, ErrNoMetaCluster):
		fresh = true
	case errors.Is(err, format.ErrTopologyFormat) || errors.Is(err, format.ErrMalformed): // New reports the details
	case err != nil:
		return cfg, false, err
	}
	cfg.Sharding = metaetcd.Sharding{Segments: recorded.Segments, Separator: recorded.Separator, Slots: recorded.Slots}
	if c.spec.segments != nil {
		cfg.Sharding.Segments = *c.spec.segments
	}
	if c.spec.separator != "" {
		cfg.Sharding.Separator = c.spec.separator[0]
	}
	if c.spec.slots != 0 {
		cfg.Sharding.Slots = c.spec.slots
	}
	return cfg, fresh, nil
}

// Meta is an open meta cluster and its etcd clients.
type Meta struct {
	*metaetcd.Client
	*Clusters
}

// Open opens an existing meta cluster. A read fails once it has waited Timeout
// for an unavailable member.
func (f *Flags) Open(ctx context.Context, lg *zap.Logger) (*Meta, error) {
	return f.open(ctx, lg, false, func(cfg *metaetcd.Config) { cfg.AwayTimeout = f.timeout })
}

// OpenOrCreate opens a meta cluster, or creates it if the clusters are empty.
// adjust sets the options that have no flag. After a timeout it retries with
// twice the timeout, because opening can be slow and still succeed. The timeout
// grows to a minute, or stays at --dial-timeout if that is longer.
func (f *Flags) OpenOrCreate(ctx context.Context, lg *zap.Logger, adjust func(*metaetcd.Config)) (*Meta, error) {
	for ; ; f.timeout = max(f.timeout, min(2*f.timeout, time.Minute)) {
		meta, err := f.open(ctx, lg, true, adjust)
		if err == nil || ctx.Err() != nil || !errors.Is(err, context.DeadlineExceeded) {
			return meta, err
		}
		lg.Warn("the meta cluster cannot be opened yet; retrying", zap.Error(err))
	}
}

func (f *Flags) open(ctx context.Context, lg *zap.Logger, create bool, adjust func(*metaetcd.Config)) (*Meta, error) {
	c, err := f.Dial(ctx, lg)
	if err != nil {
		return nil, err
	}
	cli, err := c.open(ctx, create, adjust)
	if err != nil {
		return nil, errors.Join(err, c.Close())
	}
	return &Meta{cli, c}, nil
}

// Open opens an existing meta cluster with these clients. adjust, if not nil,
// sets the options that have no flag.
func (c *Clusters) Open(ctx context.Context, adjust func(*metaetcd.Config)) (*metaetcd.Client, error) {
	return c.open(ctx, false, adjust)
}

func (c *Clusters) open(ctx context.Context, create bool, adjust func(*metaetcd.Config)) (*metaetcd.Client, error) {
	cfg, fresh, err := c.Config(ctx)
	if err != nil {
		return nil, err
	}
	if fresh && !create {
		return nil, ErrNoMetaCluster
	}
	if adjust != nil {
		adjust(&cfg)
	}
	ctx, cancel := context.WithTimeout(ctx, c.timeout)
	defer cancel()
	return metaetcd.New(ctx, cfg)
}

// Close closes the meta cluster, and then the etcd clients.
func (m *Meta) Close() error { return errors.Join(m.Client.Close(), m.Clusters.Close()) }

// Endpoints returns the configured endpoints of a member, or nil if the member
// is not configured.
func (c *Clusters) Endpoints(member string) []string {
	for _, m := range c.Members {
		if m.Name == member {
			return m.Client.Endpoints()
		}
	}
	return nil
}
