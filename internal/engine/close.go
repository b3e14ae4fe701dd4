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

// fail stops the process because the meta cluster's state violates the protocol, so that serving
// further requests could do harm. The write queues and the lessor do not stop with the engine's
// Stopper as the other components do, so fail stops them explicitly. Process.Close must still be
// called.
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

// failure returns the error with which the process has failed, after which nothing may be sent to
// members. It returns nil while the process runs, and also after Close, because a closed process
// finishes the work that it began.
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
//  2. The write queues accept no more operations. Queued operations fail, and their stamps are
//     recorded as abandoned.
//  3. The lessor stops. It must stop before the read and write paths, which it uses.
//  4. Background tasks finish: cross-member transactions release their locks or apply their writes,
//     and their decision records are removed. This may need stamps and the write queues.
//  5. The write queues stop once every batch in flight has an outcome, from the
//     member's response or from the feed.
//  6. The feed stops, with its watch streams and the tasks that resolve unfinished transactions. If
//     the process is closing, the streams first deliver the process's last writes, so that the
//     witnesses that flushWitnesses stores include them.
//  7. The clock stops last, because any earlier step may need its epoch.
//
// A superseded engine (one that has stopped because the topology has changed) has no further use
// for stamps, so its clock stops first. Callers must not notice the change of topology, so the
// engine waits up to supersededWait for its writes in flight. For the same reason, its lessor keeps
// renewing leases until the next engine has opened, which can take long if a member is unavailable.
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
		// Close only the queues at this point, because the tasks that find out the outcomes of
		// in-doubt writes still need the rest of the commit pipeline.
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

// supersededWait limits how long a superseded engine waits for the outcome of a write. The outcome
// may never arrive, because the write's member may have left the topology and been switched off.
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
