package engine

import (
	"context"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"

	"github.com/metaetcd/metaetcd/internal/cluster/directory"
	"github.com/metaetcd/metaetcd/internal/keyspace"
	"github.com/metaetcd/metaetcd/internal/observe/tracing"
)

// Config is the validated configuration of a process, with defaults filled in.
// The engine closes only the clients that it dials.
type Config struct {
	Coordinator *clientv3.Client
	Members     []Member
	Slots       int // in the whole meta cluster
	Policy      keyspace.Policy
	Rules       []keyspace.Rule

	// Dial returns a client for a member that Members lacks. It may be nil.
	Dial func(ctx context.Context, name string, endpoints []string) (*clientv3.Client, error)
	// Register lists the process on the coordinator; see package registry.
	Register bool

	MaxTxnOps        int           // upper bound; see topologyWithTxnOps
	Timeout          time.Duration // for one request to a member
	AwayTimeout      time.Duration // see WithRangeTimeout; 0 means none
	CacheEntries     int           // size of the state cache, in keys
	LogBytes         int64         // approximate memory for recent events
	ProgressInterval time.Duration // between a watch's progress notifications
	SpaceReserve     int           // in percent of a member's quota; 0 means none
	AutoCompacts     bool          // for the registry: the caller starts Process.AutoCompact
	Canary           bool          // see Engine.canary
	Logger           *zap.Logger
	Metrics          prometheus.Registerer // may be nil
	Tracer           *tracing.Tracer
	Tuning           Tuning
}

// Member is a member's name and client.
type Member = directory.Member

// Clusters returns the part of cfg that a directory takes.
func (cfg Config) Clusters() directory.Config {
	return directory.Config{Coordinator: cfg.Coordinator, Members: cfg.Members, Dial: cfg.Dial, Logger: cfg.Logger}
}
