package rig

import (
	"context"
	"crypto/tls"
	"errors"
	"slices"
	"strings"
	"sync/atomic"

	"github.com/prometheus/client_golang/prometheus"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"google.golang.org/grpc"
	"google.golang.org/grpc/stats"

	"github.com/metaetcd/metaetcd"
	"github.com/metaetcd/metaetcd/internal/engine"
	"github.com/metaetcd/metaetcd/internal/etcd/wire"
	"github.com/metaetcd/metaetcd/internal/testutil/mode"
)

// Address is where one etcd serves. Commas separate the endpoints of several servers.
type Address struct{ Name, Endpoint string }

// Target is what a benchmark talks to: one plain etcd, or a meta cluster.
type Target struct {
	Members     []Address
	Coordinator string // its endpoint; empty: the only member is a plain etcd
	MaxTxnOps   uint   // of the members; 0: etcd's default
	Sharding    metaetcd.Sharding
	Placement   []metaetcd.Rule
	LogBytes    int64 // of the meta cluster's client; 0: the default
	// DefaultWindows lets gRPC size the clients' flow-control windows, as clientv3 does.
	DefaultWindows bool

	Metrics  prometheus.Registerer `json:"-"` // of the meta cluster's client; nil: none
	Received *atomic.Int64         `json:"-"` // if set, counts the bytes received from the servers
	Options  []grpc.DialOption     `json:"-"` // of the clients
	TLS      *tls.Config           `json:"-"` // of the clients
}

// Side is an opened target.
type Side struct {
	clientv3.KV
	clientv3.Watcher
	clientv3.Lease
	Meta  *metaetcd.Client // nil: a plain etcd
	Peers []string         // member names of the compared meta cluster; also set for a plain etcd

	Others []*Side // further clients that act as other processes; closed separately

	close []func() error
}

// Open connects to the target.
func (t Target) Open(ctx context.Context) (_ *Side, err error) {
	s := &Side{}
	defer func() {
		if err != nil {
			err = errors.Join(err, s.Close())
		}
	}()
	if t.Coordinator == "" {
		cli, err := s.dial(ctx, t, t.Members[0].Endpoint)
		if err != nil {
			return nil, err
		}
		s.KV, s.Watcher, s.Lease = cli.KV, cli.Watcher, cli.Lease
		return s, nil
	}
	cfg := metaetcd.Config{MemberTxnOps: int(t.MaxTxnOps), Sharding: t.Sharding, Placement: t.Placement, Metrics: t.Metrics, LogBytes: t.LogBytes}
	engine.Tune(&cfg, mode.Tuning())
	cfg.Dial = func(_ context.Context, m metaetcd.MemberInfo) (*clientv3.Client, error) {
		return clientv3.New(t.clientConfig(m.Endpoints))
	}
	if cfg.Coordinator, err = s.dial(ctx, t, t.Coordinator); err != nil {
		return nil, err
	}
	for _, m := range t.Members {
		cli, err := s.dial(ctx, t, m.Endpoint)
		if err != nil {
			return nil, err
		}
		cfg.Members = append(cfg.Members, metaetcd.Member{Name: m.Name, Client: cli})
	}
	meta, err := metaetcd.New(ctx, cfg)
	if err != nil {
		return nil, err
	}
	s.close = append(s.close, meta.Close)
	s.KV, s.Watcher, s.Lease, s.Meta = meta, meta, meta, meta
	return s, nil
}

// ServeFlags returns the flags with which `metaetcd serve` offers the meta cluster on a free port.
func (t Target) ServeFlags() []string {
	flags := []string{"--listen-client-urls=http://127.0.0.1:0", "--coordinator=http://" + t.Coordinator}
	for _, m := range t.Members {
		flags = append(flags, "--member="+m.Name+"=http://"+m.Endpoint)
	}
	return flags
}

func (t Target) clientConfig(endpoints []string) clientv3.Config {
	cfg := ClientConfig(endpoints[0], slices.Clone(t.Options)...)
	cfg.Endpoints = endpoints
	cfg.TLS = t.TLS
	if t.DefaultWindows {
		cfg.DialOptions = slices.Clone(t.Options)
	}
	return cfg
}

func (s *Side) dial(ctx context.Context, t Target, endpoints string) (*clientv3.Client, error) {
	cfg := t.clientConfig(strings.Split(endpoints, ","))
	if t.Received != nil {
		cfg.DialOptions = append(cfg.DialOptions, grpc.WithStatsHandler(receivedBytes{t.Received}))
	}
	cli, err := connect(ctx, cfg)
	if err == nil {
		s.close = append(s.close, cli.Close)
	}
	return cli, err
}

// ClientConfig returns the configuration of all clients, including those of
// plain etcds: the defaults with a fixed flow-control window.
func ClientConfig(endpoint string, opts ...grpc.DialOption) clientv3.Config {
	return clientv3.Config{
		Endpoints: []string{endpoint}, Logger: zap.NewNop(),
		DialOptions: append(opts, wire.FixedWindows()...),
	}
}

// Dial opens a client of one etcd and waits until it is connected.
func Dial(ctx context.Context, endpoint string, opts ...grpc.DialOption) (*clientv3.Client, error) {
	return connect(ctx, ClientConfig(endpoint, opts...))
}

func connect(ctx context.Context, cfg clientv3.Config) (*clientv3.Client, error) {
	cli, err := clientv3.New(cfg)
	if err != nil {
		return nil, err
	}
	if _, err := cli.Status(ctx, cfg.Endpoints[0]); err != nil {
		return nil, errors.Join(err, cli.Close())
	}
	return cli, nil
}

// receivedBytes counts the bytes of incoming messages.
type receivedBytes struct{ bytes *atomic.Int64 }

// TagRPC implements stats.Handler.
func (receivedBytes) TagRPC(ctx context.Context, _ *stats.RPCTagInfo) context.Context { return ctx }

// TagConn implements stats.Handler.
func (receivedBytes) TagConn(ctx context.Context, _ *stats.ConnTagInfo) context.Context { return ctx }

// HandleConn implements stats.Handler.
func (receivedBytes) HandleConn(context.Context, stats.ConnStats) {}

// HandleRPC implements stats.Handler.
func (r receivedBytes) HandleRPC(_ context.Context, s stats.RPCStats) {
	if in, ok := s.(*stats.InPayload); ok {
		r.bytes.Add(int64(in.WireLength))
	}
}

// Close closes the meta cluster's client and then the clients that it borrowed.
func (s *Side) Close() error {
	var errs []error
	for _, c := range slices.Backward(s.close) {
		errs = append(errs, c())
	}
	s.close = nil
	return errors.Join(errs...)
}
