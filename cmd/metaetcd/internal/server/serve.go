package server

import (
	"context"
	"fmt"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/collectors"
	"go.uber.org/zap"

	"github.com/metaetcd/metaetcd"
	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/buildinfo"
	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/survey"
)

// Clusters returns a Config.Clusters that follows the topology.
func Clusters(meta *metaetcd.Client) func() []survey.Cluster {
	return func() []survey.Cluster { return survey.Clusters(meta.CoordinatorClient(), meta.MemberClients()) }
}

// Registry returns a registry with the Go and process collectors.
func Registry() *prometheus.Registry {
	r := prometheus.NewRegistry()
	r.MustRegister(collectors.NewGoCollector(), collectors.NewProcessCollector(collectors.ProcessCollectorOpts{}))
	return r
}

// shutdownTimeout limits how long a stopping server waits for requests in
// flight.
const shutdownTimeout = 10 * time.Second

// Serve serves until the server fails, or until ctx ends, in which case it
// returns nil.
func (o *Options) Serve(ctx context.Context, ports *Ports, cfg Config) error {
	s, err := o.New(ctx, ports, cfg)
	if err != nil {
		return err
	}
	defer func() {
		stopping, cancel := context.WithTimeout(context.WithoutCancel(ctx), shutdownTimeout)
		defer cancel()
		s.Stop(stopping)
	}()
	o.warnOfEnvironment(ports, cfg)
	cfg.Logger.Info("serving", zap.Strings("urls", ports.URLs()), zap.String("version", buildinfo.Version()))
	if cfg.OnServing != nil {
		cfg.OnServing()
	}
	select {
	case <-ctx.Done():
		cfg.Logger.Info("stopping")
		return nil
	case err := <-s.Failed():
		return fmt.Errorf("the server failed: %w", err)
	}
}
