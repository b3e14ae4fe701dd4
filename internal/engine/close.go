package engine

import (
	"errors"
	"fmt"

	"go.uber.org/zap"
	"google.golang.org/grpc/codes"

	"github.com/metaetcd/metaetcd/internal/cluster/wire"
	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// fail stops the process because the meta cluster's state violates the
// protocol, so that serving on could do harm. It stops the write queues and the
// lessor explicitly; everything else follows the Stopper. Close must still be
// called.
func (e *Engine) fail(err error) {
	e.logger.Error("stopping the client", zap.Error(err))
	e.Stopper.Stop(fmt.Errorf("metaetcd: client stopped: %w", err))
	e.commit.Stop(wire.FinalError{Err: e.Stopper.Cause(), Code: codes.FailedPrecondition})
	e.Leases.Stop()
}

// failure returns the error that the process failed with, after which nothing
// may be sent to members. It returns nil for a closed process, which finishes
// the work that it began.
func (e *Engine) failure() error {
	if !e.Stopper.Stopped() {
		return nil
	}
	if err := e.Stopper.Cause(); !errors.Is(err, syncutil.ErrClosed) {
		return wire.FinalError{Err: err, Code: codes.FailedPrecondition}
	}
	return nil
}

// Close stops the process and waits until its goroutines have exited. It is
// idempotent, and also works on an engine that has failed or is partly open. It
// waits at most a second or two for unavailable clusters. The order is:
//
//  1. The Stopper stops. Waiting requests fail with its cause, and no new work
//     starts.
//  2. The write queues accept no more operations. Queued ones fail, and their
//     stamps are marked.
//  3. The lessor stops. It uses the read and write paths like any caller.
//  4. Background tasks finish: cross-member transactions release their locks or
//     apply their parts, and decisions are removed. This may need stamps and
//     the write queues.
//  5. The write queues stop once every batch in flight has an outcome, from the
//     member's response or from the feed.
//  6. The feed stops, with its watchers, resolvers and streams.
//  7. The clock stops. Until now, any step might have needed the epoch.
//  8. Connections to individual servers are closed, and the metrics are
//     unregistered.
func (e *Engine) Close() { e.closing.Do(e.shutDown) }

func (e *Engine) shutDown() {
	e.Stopper.Stop(syncutil.ErrClosed)
	if e.commit != nil {
		e.commit.Shutdown() // Not Close yet: tasks that resolve in-doubt writes still need the pipeline.
	}
	if e.Leases != nil {
		e.Leases.Close()
	}
	e.Stopper.Wait()
	if e.commit != nil {
		e.commit.Close()
	}
	if e.Feeds != nil {
		if f := e.Feeds.Now(); f != nil {
			f.Close()
		}
	}
	if e.Clock != nil {
		e.Clock.Close()
	}
	for _, s := range e.servers {
		s.Close()
	}
	e.Metrics.Unregister()
}
