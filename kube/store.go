package kube

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"path"
	"slices"
	"sync"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"k8s.io/apiserver/pkg/server"
	"k8s.io/apiserver/pkg/server/healthz"
	"k8s.io/apiserver/pkg/server/options"
	"k8s.io/apiserver/pkg/storage/storagebackend"
	"k8s.io/component-base/metrics/legacyregistry"

	"github.com/metaetcd/metaetcd"
)

const (
	// openTimeout is how long Open waits for the clusters that it needs.
	openTimeout = time.Minute
	// awayTimeout is the default of Config.AwayTimeout. Without it, lists of an
	// unavailable member would use up the server's request slots.
	awayTimeout = 10 * time.Second
	// healthPath reports the problems of all clusters. Kubernetes' role
	// system:monitoring may read it.
	healthPath = "/healthz/metaetcd"
	// forever is a grace period that does not end.
	forever = 100 * 365 * 24 * time.Hour
)

// Store is an API server's connection to a meta cluster. It is safe for concurrent
// use. The methods of a nil Store do nothing.
type Store struct {
	meta         *metaetcd.Client
	certificates prometheus.Collector // of the configuration file; may be nil
	endpoint     string
	prefix       string // of the server's keys
	health       *clusterHealth
	stopMonitor  func()
	removeRoute  func()
	// startedDegraded reports whether there was a problem while the server was
	// being built. It is checked once, so that all parts of the server agree.
	startedDegraded func() bool
	close           func() error
}

// Open opens or creates a meta cluster, as [metaetcd.New] does, and changes the
// given EtcdOptions to point to it. Call Open before the EtcdOptions are validated,
// copied or applied. They must name no etcd servers or certificates. Open waits at
// most a minute for the clusters.
//
// Four defaults of cfg differ from the library's: Logger is klog, Metrics is
// the registry that the server exposes, AwayTimeout is 10 seconds, and
// DefaultPlacement keeps the Lease objects and the compaction key on one member.
// Open fails if the meta cluster spreads the Lease objects over several members,
// and its error says how to move them.
func Open(ctx context.Context, cfg metaetcd.Config, etcd *options.EtcdOptions) (*Store, error) {
	storage, err := redirect(etcd)
	if err != nil {
		return nil, err
	}
	s, err := open(ctx, storage, "", func(ctx context.Context, adjust adjuster) (*metaetcd.Client, error) {
		var members []string
		for _, m := range cfg.Members {
			members = append(members, m.Name)
		}
		adjust(&cfg, members)
		return metaetcd.New(ctx, cfg)
	})
	if err != nil {
		etcd.StorageConfig.Transport.ServerList = nil // the caller may try again
	}
	return s, err
}

// adjuster completes the configuration of a meta cluster with the named members.
type adjuster func(cfg *metaetcd.Config, members []string)

// connector opens a meta cluster with the configuration that adjust has completed.
type connector func(ctx context.Context, adjust adjuster) (*metaetcd.Client, error)

// open returns a Store for what connect opens. file is only for errors, and may be empty.
func open(ctx context.Context, storage storagebackend.Config, file string, connect connector) (*Store, error) {
	if err := install(); err != nil {
		return nil, err
	}
	opening, cancel := context.WithTimeout(ctx, openTimeout)
	defer cancel()
	var logger *zap.Logger
	meta, err := connect(opening, func(cfg *metaetcd.Config, members []string) {
		logger = cmp.Or(cfg.Logger, newLogger())
		cfg.Logger = logger
		if cfg.Metrics == nil {
			cfg.Metrics = legacyregistry.Registerer()
		}
		cfg.AwayTimeout = cmp.Or(cfg.AwayTimeout, awayTimeout)
		if cfg.DefaultPlacement == nil {
			cfg.DefaultPlacement = defaultPlacement(storage.Prefix, members)
		}
	})
	if err != nil {
		return nil, fmt.Errorf("open the meta cluster: %w", err)
	}
	if err := checkLeases(opening, meta, storage.Prefix, file); err != nil {
		return nil, errors.Join(err, meta.Close())
	}
	s := &Store{
		meta:     meta,
		endpoint: storage.Transport.ServerList[0],
		prefix:   path.Join("/", storage.Prefix),
		health: &clusterHealth{
			health:  meta.Health,
			timeout: cmp.Or(storage.ReadycheckTimeout, storagebackend.DefaultReadinessTimeout),
			logger:  logger,
		},
	}
	lasting, stop := context.WithCancel(context.WithoutCancel(ctx))
	var monitoring sync.WaitGroup
	monitoring.Go(func() { s.health.monitor(lasting) })
	s.stopMonitor = func() {
		stop()
		monitoring.Wait()
	}
	s.removeRoute = addRoute(s.endpoint, s.newClient)
	s.startedDegraded = sync.OnceValue(func() bool { return s.health.check(ctx) != nil })
	s.close = sync.OnceValue(s.shutDown)
	return s, nil
}

// ApplyTo changes an API server's configuration so that its liveness checks pass
// while an etcd cluster is down. It also adds /healthz/metaetcd, and reports the
// size of each cluster in apiserver_storage_size_bytes. Call it after the last call
// of EtcdOptions.ApplyTo, and pass the configuration of every server in the
// delegation chain.
func (s *Store) ApplyTo(configs ...*server.Config) {
	if s == nil {
		return
	}
	live := healthz.NamedGroupedCheck("etcd", "etcd", func(r *http.Request) error { return s.stopped(r.Context()) })
	for _, c := range configs {
		for _, checks := range []*[]healthz.HealthChecker{&c.LivezChecks, &c.HealthzChecks, &c.ReadyzChecks} {
			if i := slices.IndexFunc(*checks, func(check healthz.HealthChecker) bool { return check.Name() == live.Name() }); i >= 0 {
				*checks = slices.Clone(*checks) // copies of a configuration share the slice
				(*checks)[i] = live
			}
		}
		buildChain := c.BuildHandlerChainFunc
		c.BuildHandlerChainFunc = func(api http.Handler, c *server.Config) http.Handler {
			return buildChain(s.withHealth(api), c)
		}
		if s.startedDegraded() {
			// The boot sequence may take as long as the outage.
			c.LivezGracePeriod = forever
		}
	}
	reportSizes(s)
}

// withHealth adds healthPath to a server's handler. Upstream would make a check
// at that path a part of /healthz, for which kube-controller-manager waits.
func (s *Store) withHealth(api http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.URL.Path != healthPath {
			api.ServeHTTP(w, r)
			return
		}
		if err := s.health.check(r.Context()); err != nil {
			http.Error(w, err.Error(), http.StatusInternalServerError)
			return
		}
		_, _ = io.WriteString(w, "ok")
	})
}

// ready checks what every request needs, whichever member it goes to.
func (s *Store) ready(ctx context.Context) error {
	if err := s.stopped(ctx); err != nil {
		return err
	}
	if _, err := s.meta.CoordinatorClient().Get(ctx, "health", clientv3.WithCountOnly()); err != nil {
		return &metaetcd.MemberError{Err: err}
	}
	return nil
}

// stopped returns the error that has stopped the metaetcd client, or nil.
// Topology reports that error even if its context has ended, so nothing waits.
func (s *Store) stopped(ctx context.Context) error {
	ctx, cancel := context.WithCancel(context.WithoutCancel(ctx))
	cancel()
	if _, err := s.meta.Topology(ctx); !errors.Is(err, context.Canceled) {
		return err
	}
	return nil
}

// Close closes the metaetcd client. If this process was allocating revisions in its
// own memory, as it may while no other process runs, Close hands that job back to
// the coordinator. Call Close after the API server has stopped. Close may be called
// more than once.
func (s *Store) Close() error {
	if s == nil {
		return nil
	}
	return s.close()
}

func (s *Store) shutDown() error {
	s.removeRoute()
	sized.CompareAndSwap(s, nil)
	err := s.meta.Close() // ends a check of the monitor
	s.stopMonitor()
	if s.certificates != nil {
		legacyregistry.Registerer().Unregister(s.certificates)
	}
	return err
}
