package kube

import (
	"context"
	"errors"
	"sync"
	"time"

	"go.uber.org/zap"

	"github.com/metaetcd/metaetcd"
)

const (
	// healthMaxAge is how long a result is reused, unless the check's timeout is
	// shorter. Each check reads from every cluster.
	healthMaxAge = 2 * time.Second
	// healthInterval is how often the clusters are checked in the background.
	healthInterval = 10 * time.Second
)

// clusterHealth checks all clusters, and logs when the result changes.
type clusterHealth struct {
	health  func(context.Context) error
	timeout time.Duration
	logger  *zap.Logger

	mu      sync.Mutex
	expires time.Time
	err     error
}

// check returns the problems of the clusters. Callers share a result, so the
// end of ctx does not interrupt the check.
func (h *clusterHealth) check(ctx context.Context) error {
	h.mu.Lock()
	defer h.mu.Unlock()
	if time.Now().Before(h.expires) {
		return h.err
	}
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), h.timeout)
	defer cancel()
	err := h.health(ctx)
	if errors.Is(err, metaetcd.ErrClosed) {
		return err
	}
	if errors.Is(err, metaetcd.ErrOutdatedServer) || errors.Is(err, metaetcd.ErrWrongEndpoint) {
		err = nil // the library has logged a warning
	}
	switch {
	case err != nil && (h.err == nil || h.err.Error() != err.Error()):
		h.logger.Error("the meta cluster is unhealthy", zap.Error(err))
	case err == nil && h.err != nil:
		h.logger.Info("the meta cluster is healthy again")
	}
	h.err, h.expires = err, time.Now().Add(min(healthMaxAge, h.timeout))
	return err
}

// monitor checks the clusters until ctx ends, so that the log names a problem
// although no probe asks for it.
func (h *clusterHealth) monitor(ctx context.Context) {
	for {
		select {
		case <-ctx.Done():
			return
		case <-time.After(healthInterval):
			_ = h.check(ctx)
		}
	}
}
