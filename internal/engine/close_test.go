package engine

import (
	"context"
	"errors"
	"testing"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/goleak"
	"go.uber.org/zap"

	"github.com/metaetcd/metaetcd/internal/kv/commit"
	"github.com/metaetcd/metaetcd/internal/lease"
	"github.com/metaetcd/metaetcd/internal/log/feed"
	"github.com/metaetcd/metaetcd/internal/log/mergedlog"
	"github.com/metaetcd/metaetcd/internal/syncutil"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

// halfOpen returns an engine that has only its stopper and metrics.
func halfOpen(t *testing.T, reg prometheus.Registerer) *Engine {
	p, err := newProcess(Config{Coordinator: clientv3.NewCtxClient(t.Context()), Metrics: reg, Logger: zap.NewNop()})
	require.NoError(t, err)
	e := &Engine{Process: p, Stopper: syncutil.NewStopper(p.stopper.Context())}
	p.engine.Store(e)
	return e
}

// silentClock is a clock whose coordinator does not respond.
type silentClock struct{}

func (silentClock) Take(ctx context.Context, _ int64) (first, epoch int64, err error) {
	<-ctx.Done()
	return 0, 0, ctx.Err()
}

func (silentClock) Sync(ctx context.Context) (int64, error) {
	<-ctx.Done()
	return 0, ctx.Err()
}

func (silentClock) Epoch() int64 { return 0 }

// running returns an engine with write queues and a lessor, but no feed and no
// reachable member.
func running(t *testing.T) *Engine {
	e := halfOpen(t, nil)
	e.Feeds = new(feed.Shared).NewCurrent(e.Stopper, feed.Identity{})
	e.commit = commit.New(commit.Config{Members: []commit.Member{{Name: "a"}}, Clock: silentClock{}})
	e.Leases = lease.New(lease.Config{Logger: zap.NewNop()})
	t.Cleanup(e.Process.Close)
	return e
}

// After a failure, waiting callers, new callers and senders all get its cause.
func TestFailureIsReportedToAllCallers(t *testing.T) {
	e := running(t)
	waited := make(chan error, 1)
	go func() {
		_, err := e.Feeds.Wait(context.Background())
		waited <- err
	}()
	e.fail(mergedlog.ErrForeignWrite)

	require.ErrorIs(t, <-waited, mergedlog.ErrForeignWrite)
	require.ErrorIs(t, e.Stopper.Cause(), mergedlog.ErrForeignWrite)
	require.ErrorIs(t, e.failure(), mergedlog.ErrForeignWrite, "nothing is sent any more")
	_, err := e.commit.Do(t.Context(), 0, &commit.Op{})
	require.ErrorIs(t, err, mergedlog.ErrForeignWrite)
	require.ErrorIs(t, e.RequestError(t.Context(), context.Canceled), mergedlog.ErrForeignWrite)

	e.Process.Close()
	e.Process.Close()
	require.ErrorIs(t, e.Stopper.Cause(), mergedlog.ErrForeignWrite, "the first cause counts")
}

// A closed process finishes the requests it has started but accepts no new
// ones.
func TestAClosedProcessMayStillSend(t *testing.T) {
	e := running(t)
	require.NoError(t, e.failure())
	e.Process.Close()
	require.NoError(t, e.failure())
	_, err := e.commit.Do(t.Context(), 0, &commit.Op{})
	require.ErrorIs(t, err, commit.ErrClosed)
	_, err = e.Feeds.Wait(t.Context())
	require.ErrorIs(t, err, syncutil.ErrClosed)
}

// Close stops the write queues before it waits for background goroutines, which
// could otherwise block on them forever.
func TestCloseStopsWriteQueuesBeforeWaiting(t *testing.T) {
	e := running(t)
	var err error
	require.True(t, e.Stopper.Spawn(func() {
		<-e.Stopper.Context().Done()
		for err == nil || !errors.Is(err, commit.ErrClosed) {
			ctx, cancel := context.WithCancel(context.Background())
			cancel()
			_, err = e.commit.Do(ctx, 0, &commit.Op{})
		}
	}))
	e.Process.Close()
	require.ErrorIs(t, err, commit.ErrClosed)
}

// Closing a partly opened engine unregisters its metrics.
func TestCloseOfPartlyOpenedEngine(t *testing.T) {
	reg := prometheus.NewRegistry()
	for range 2 {
		halfOpen(t, reg).Process.Close()
	}
	all, err := reg.Gather()
	require.NoError(t, err)
	require.Empty(t, all)
}
