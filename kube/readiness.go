package kube

import (
	"context"
	"errors"
	"sync"
	"time"

	"go.uber.org/zap"

	"github.com/metaetcd/metaetcd"
)

// readinessMaxAge is how long a result is reused, unless the check's timeout is
// shorter. Anyone may request /readyz, and each check reads from every cluster.
const readinessMaxAge = 2 * time.Second

// readiness checks the clusters on demand, and logs when the result changes.
type readiness struct {
	health  func(context.Context) error
	timeout time.Duration
	logger  *zap.Logger

	mu      sync.Mutex
	expires time.Time
	err     error
}

// check returns the problems of the clusters. Callers share a result, so the
// end of ctx does not interrupt the check.
func (r *readiness) check(ctx context.Context) error {
	r.mu.Lock()
	defer r.mu.Unlock()
	if time.Now().Before(r.expires) {
		return r.err
	}
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), r.timeout)
	defer cancel()
	err := r.health(ctx)
	if errors.Is(err, metaetcd.ErrOutdatedServer) || errors.Is(err, metaetcd.ErrWrongEndpoint) {
		err = nil // the library has logged a warning
	}
	switch {
	case err != nil && (r.err == nil || r.err.Error() != err.Error()):
		r.logger.Error("the meta cluster is not ready", zap.Error(err))
	case err == nil && r.err != nil:
		r.logger.Info("the meta cluster is ready again")
	}
	r.err, r.expires = err, time.Now().Add(r.maxAge())
	return err
}

func (r *readiness) maxAge() time.Duration { return min(readinessMaxAge, r.timeout) }

// wait returns once check passes, or with ctx's error.
func (r *readiness) wait(ctx context.Context) error {
	for r.check(ctx) != nil {
		select {
		case <-ctx.Done():
			return ctx.Err()
		case <-time.After(r.maxAge()):
		}
	}
	return nil
}
