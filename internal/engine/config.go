package engine

import (
	"context"

	"github.com/prometheus/client_golang/prometheus"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"

	"github.com/metaetcd/metaetcd/internal/cluster/directory"
	"github.com/metaetcd/metaetcd/internal/observe/tracing"
	"github.com/metaetcd/metaetcd/internal/settings"
)

// Config is the validated configuration of a process, with defaults filled in.
// The engine closes only the clients that it dials.
type Config struct {
	settings.Values

	Coordinator *clientv3.Client
	Members     []Member

	// Dial creates a client for a member of the topology that is not listed in Members. It may be
	// nil.
	Dial func(ctx context.Context, name string, endpoints []string) (*clientv3.Client, error)
	// Register makes the process keep a record of itself on the coordinator, so that other
	// processes know of it; see package registry.
	Register bool

	Logger  *zap.Logger
	Metrics prometheus.Registerer // may be nil
	Tracer  *tracing.Tracer
	Tuning  Tuning
}

// Member is a member's name and client.
type Member = directory.Member

// Clusters returns the settings with which package directory connects to the coordinator and the
// members.
func (cfg Config) Clusters() directory.Config {
	return directory.Config{Coordinator: cfg.Coordinator, Members: cfg.Members, Dial: cfg.Dial, Logger: cfg.Logger}
}
