package engine

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"time"

	"go.uber.org/zap"
	"google.golang.org/grpc/codes"

	"github.com/metaetcd/metaetcd/internal/etcd/wire"
	"github.com/metaetcd/metaetcd/internal/runbook"
	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// fail stops the process because the meta cluster's state violates the protocol, so that
// serving further requests could do harm. It stops the write queues and the lessor
// explicitly. All other components stop with the Stopper. Close must still be called.
func (e *Engine) fail(err error) {
	// Ignore the error of a superseded engine. Its topology is outdated, so the error does not
	// prove a violation of the protocol.
	if e.superseded() {
		return
	}
	e.Process.stop(err)
	e.commit.Abort(wire.FinalError{Err: e.Stopper.Cause(), Code: codes.FailedPrecondition})
	e.Leases.Stop()
}

// stop stops the process, and with it the engine, because of err.
func (p *Process) stop(err error) {
	p.logger.Error("stopping the client", zap.Error(err), runbook.ProcessFails.Field())
	p.stopper.Stop(fmt.Errorf("metaetcd: client stopped: %w", err))
}

// failure returns the error that the process failed with, after which nothing
// may be sent to members. It returns nil for a closed process, which finishes
// the work that it began.
func (e *Engine) failure() error {
	if !e.Process.stopper.Stopped() {
		return nil
	}
	if err := e.Process.stopper.Cause(); !errors.Is(err, syncutil.ErrClosed) {
		return wire.FinalError{Err: err, Code: codes.FailedPrecondition}
	}
	return nil
}

// Close stops the process and waits until its goroutines have exited. It is
// idempotent, and also works on a process that has failed or is partly open. It
// waits at most a second or two for unavailable clusters.
func (p *Process) Close() {
	p.closing.Do(func() {
		p.stopper.Stop(syncutil.ErrClosed)
		p.following.Wait()
		if e := p.Now(); e != nil {
			e.shutDown()
			e.flushWitnesses()
		}
		p.stopper.Wait() // This also waits for superseded engines that are still shutting down.
		p.dir.Close()
		p.Metrics.Unregister()
	})
}

// shutDown stops an engine and waits until its goroutines have exited. Any
// call but the first returns at once. The order is:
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
//  6. The feed stops, with its resolvers and streams. If the process is closing,
//     the streams first deliver its last writes, so that flushWitnesses covers them.
//  7. The clock stops. Until now, any step might have needed the epoch.
//
// A superseded engine (one that has stopped because the topology has changed) has no
// further use for stamps, so its clock stops first. It waits up to supersededWait for its
// writes in flight, because callers must not notice the change. For the same reason, its
// lessor keeps renewing leases until the next engine has opened, which may have to wait
// for a member.
//
//nolint:contextcheck,nolintlint // no caller's context may cut it short; this hides it from their checks
func (e *Engine) shutDown() {
	if e.stopping.Swap(true) {
		return
	}
	e.Stopper.Stop(syncutil.ErrClosed)
	if e.detach != nil {
		defer e.detach()
	}
	if e.superseded() && e.Clock != nil {
		e.Clock.Close()
	}
	if e.commit != nil {
		// Close only the queues for now, because the tasks that resolve in-doubt writes still need
		// the rest of the pipeline.
		e.commit.CloseQueues()
		if e.superseded() {
			defer e.limitWaits()()
		}
	}
	if e.superseded() && e == e.Process.Now() {
		var renewing sync.WaitGroup
		defer renewing.Wait()
		renewing.Go(func() {
			// Wait until the next engine has opened or the process has stopped.
			_, _ = e.Process.Current(context.Background())
			e.Leases.Close()
		})
	} else if e.Leases != nil {
		e.Leases.Close()
	}
	e.Stopper.Wait()
	if e.commit != nil {
		if e.superseded() {
			e.commit.Wait()
		}
		e.commit.Close()
	}
	if e.Feeds != nil {
		if f := e.Feeds.Now(); f != nil {
			e.awaitStreams(f)
			f.Close()
		}
	}
	if e.Clock != nil {
		e.Clock.Close()
	}
}

// supersededWait limits how long a superseded engine waits for the outcome of a
// write. Its member may have left and been switched off.
const supersededWait = time.Minute

// limitWaits starts a goroutine that fails a superseded engine's writes in flight after
// supersededWait, or as soon as the feed ends and so can no longer show their outcomes.
// The caller must call stop.
func (e *Engine) limitWaits() (stop func()) {
	s := syncutil.NewStopper(context.Background())
	s.Spawn(func() {
		ctx, cancel := context.WithTimeout(s.Context(), supersededWait)
		defer cancel()
		if f := e.Feeds.Now(); f != nil {
			_ = syncutil.Await(ctx, f.Done())
		}
		e.commit.FailInFlight()
	})
	return func() {
		s.Stop(nil)
		s.Wait()
	}
}
