package backup

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"go.uber.org/zap"

	"github.com/metaetcd/metaetcd/internal/service"
	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// This file ends a chain that is too far behind to catch up. etcd serves a watch from the past
// by reading all later events into memory, so catching up on gigabytes could kill a healthy
// member. A snapshot is read in pages.

// errBacklog ends a watch that lacks more than MaxBacklog of writes.
var errBacklog = errors.New("the backup is further behind than --max-backlog-bytes")

// backlogPatience is how long beyond its interval a recorder may be behind before its
// backlog is measured.
const backlogPatience = time.Second

// maxBacklogPause limits the pause that keeps the measurements a small load. One that has
// waited for a member that hangs must not suspend them while the backlog grows.
const maxBacklogPause = 5 * time.Second

// limitBacklog returns the context of the recorder's watch, which ends with errBacklog as
// its cause once the watch is too far behind. The caller must call stop.
//
// It measures in the background, because the recorder may be waiting for its target, and
// the watch for a member.
func (r *recorder) limitBacklog(ctx context.Context) (watching context.Context, stop func()) {
	watching, cancel := context.WithCancelCause(ctx)
	r.noteCurrent()
	r.lastReceived.Store(r.received.revision)
	if r.tip != nil {
		if err := r.checkBacklog(watching); err != nil {
			cancel(err)
		}
	}
	stopped := make(chan struct{})
	go func() {
		defer close(stopped)
		for pause := backlogPatience; syncutil.Pause(watching, pause) == nil; {
			began := time.Now()
			if began.Sub(*r.lastCurrent.Load()) > r.Interval+backlogPatience {
				if err := r.checkBacklog(watching); err != nil {
					cancel(err)
				}
			}
			pause = min(max(backlogPatience, 10*time.Since(began)), maxBacklogPause)
		}
	}()
	return watching, func() {
		cancel(nil)
		<-stopped
	}
}

// noteCurrent records that the watch has caught up.
func (r *recorder) noteCurrent() { r.lastCurrent.Store(new(time.Now())) }

// checkBacklog returns errBacklog or nil. A new chain loses the revisions in between, so a
// member that cannot be measured does not count.
func (r *recorder) checkBacklog(ctx context.Context) error {
	if r.MaxBacklog == 0 {
		return nil
	}
	after := r.lastReceived.Load()
	left := r.MaxBacklog // for all members together, because the run buffers them all
	for _, m := range service.ReaderOf(r.meta).Members() {
		if !m.Up() || slices.Contains(r.absent, m.Name) {
			continue
		}
		asking, cancel := context.WithTimeout(ctx, r.Timeout)
		bytes, err := m.Backlog(asking, after, left)
		cancel()
		if err != nil {
			r.Logger.Debug("cannot measure the backlog", zap.String("member", m.Name), zap.Error(err))
		}
		if left -= bytes; left < 0 {
			return fmt.Errorf("%w: the members have over %d MB of writes after revision %d", errBacklog, r.MaxBacklog/1e6, after)
		}
	}
	return nil
}
