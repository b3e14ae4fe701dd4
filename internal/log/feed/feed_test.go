package feed

import (
	"context"
	"errors"
	"fmt"
	"testing"
	"testing/synctest"

	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.uber.org/goleak"
	"go.uber.org/zap"

	"github.com/metaetcd/metaetcd/internal/cluster/member"
	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/log/mergedlog"
	"github.com/metaetcd/metaetcd/internal/syncutil"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

// newIdleFeed returns a feed without streams, whose process stops with the
// test.
func newIdleFeed(t *testing.T) *Feed {
	return &Feed{
		cfg:     &Config{Stopper: syncutil.NewStopper(t.Context()), Logger: zap.NewNop(), Cache: member.NewStateCache(100)},
		Log:     mergedlog.New(mergedlog.Config{Members: 1}),
		stopper: syncutil.NewStopper(context.Background()),
	}
}

// Requests wait for the next feed if there is none or the current one has
// ended.
func TestWaitForAFeed(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := new(Shared).NewCurrent(syncutil.NewStopper(t.Context()), Identity{})
		got := make(chan *Feed, 1)
		wait := func() {
			f, err := c.Wait(t.Context())
			require.NoError(t, err)
			got <- f
		}
		first, second := newIdleFeed(t), newIdleFeed(t)
		require.Nil(t, c.Now())
		go wait()
		synctest.Wait()
		require.Empty(t, got)
		c.Set(first)
		require.Same(t, first, <-got)
		require.Same(t, first, c.Now())

		first.end(errLog)
		go wait()
		synctest.Wait()
		require.Empty(t, got, "it has ended")
		c.Set(nil)
		require.Nil(t, c.Now())
		synctest.Wait()
		require.Empty(t, got)
		c.Set(second)
		require.Same(t, second, <-got)
		second.Close()
	})
}

// Wait returns when its context ends, or with the cause when the process stops.
func TestWaitEnds(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		stopper := syncutil.NewStopper(t.Context())
		c := new(Shared).NewCurrent(stopper, Identity{})
		ctx, leave := context.WithCancel(t.Context())
		errs := make(chan error)
		wait := func(ctx context.Context) { _, err := c.Wait(ctx); errs <- err }
		go wait(ctx)
		synctest.Wait()
		leave()
		require.ErrorIs(t, <-errs, context.Canceled)
		why := errors.New("over")
		go wait(t.Context())
		synctest.Wait()
		stopper.Stop(why)
		require.Equal(t, why, <-errs)
		c.Set(newIdleFeed(t))
		_, err := c.Wait(t.Context())
		require.Equal(t, why, err)
	})
}

// A feed ends once, with the first cause, after its log has failed. Its
// goroutines then exit, and no new ones start.
func TestEnd(t *testing.T) {
	f, why := newIdleFeed(t), fmt.Errorf("%w: %w", errLog, mergedlog.ErrOverrun)
	ran := make(chan error, 1)
	f.Go(func(ctx context.Context) { <-ctx.Done(); ran <- f.Log.Err() })
	require.NoError(t, f.Err())
	require.False(t, f.Ended())
	require.False(t, f.IsEndError(why))
	require.Equal(t, why, f.OrEnd(why))
	f.end(why)
	f.Close()
	require.Equal(t, why, <-ran)
	<-f.Done()
	require.Equal(t, why, f.Err())
	require.True(t, f.Ended())
	require.True(t, f.IsEndError(fmt.Errorf("a read: %w", why)))
	require.False(t, f.IsEndError(context.Canceled))
	require.NoError(t, f.OrEnd(nil))
	require.Equal(t, why, f.OrEnd(context.Canceled))
	f.Go(func(context.Context) { t.Error("it has ended") })
	f.Close()
}

// Log errors that show a protocol violation are fatal. An overrun is not,
// because the feed can be reopened.
func TestErrorsOfTheLog(t *testing.T) {
	for err, fatal := range map[error]bool{
		mergedlog.ErrClockBroken: true, mergedlog.ErrOutOfOrder: true, mergedlog.ErrOverrun: false,
	} {
		got := logError(fmt.Errorf("more: %w", err))
		require.ErrorIs(t, got, err)
		require.ErrorIs(t, got, errLog)
		require.Equal(t, fatal, errors.Is(got, ErrFatal), err)
	}
}

// event returns a log event for a key. Version 0 makes it a delete.
func event(rev int64, key string, stamp, version, lease int64) mergedlog.Event {
	e := mergedlog.Event{Rev: stamp, MemberRev: rev, Kv: &mvccpb.KeyValue{Key: []byte(key), ModRevision: stamp}}
	if version == 0 {
		e.Type = mvccpb.DELETE
		return e
	}
	e.NativeCreate, e.VersionBase, e.Kv.CreateRevision, e.Kv.Version, e.Kv.Lease = rev, version-1, stamp, version, lease
	return e
}

func unread(rev int64, key, end string) mergedlog.Event {
	e := event(rev, key, 10*rev, 1, 0)
	e.Unread = &format.Name{Touch: format.TouchPut, Key: []byte(key), End: []byte(end)}
	return e
}

func unreadDelete(rev int64, key string) mergedlog.Event {
	e := event(rev, key, 10*rev, 0, 0)
	e.Unread = &format.Name{Touch: format.TouchDelete, Key: []byte(key)}
	return e
}

// Events refresh cached keys. An unread put keeps only the fields that still
// hold, and an unread delete drops the entry. Older events and uncached keys
// are ignored.
func TestRefreshCache(t *testing.T) {
	f := newIdleFeed(t)
	cache := f.cfg.Cache
	for _, key := range []string{"put", "deleted", "again", "newer", "unread", "removed", "ranged"} {
		cache.Learn([]byte(key), member.KeyState{MemberMod: 4, MemberCreate: 4, Stamp: 40})
	}
	cache.Learn([]byte("newer"), member.KeyState{MemberMod: 9, MemberCreate: 4, Stamp: 90})
	f.refreshCache([]mergedlog.Event{
		event(5, "put", 50, 3, 6), event(6, "deleted", 60, 0, 0), event(7, "again", 70, 0, 0), event(7, "again", 71, 1, 0),
		event(7, "newer", 72, 1, 0), event(8, "unknown", 80, 1, 0), unread(8, "unread", ""), unread(8, "newer", ""), unread(8, "r", "s"), unreadDelete(8, "removed"),
	})
	for key, want := range map[string]member.KeyState{
		"put":     {MemberMod: 5, MemberCreate: 5, Stamp: 50, Create: 50, Version: 3, VersionBase: 2, Lease: 6},
		"deleted": {MemberMod: 6},
		"again":   {MemberMod: 7, MemberCreate: 7, Stamp: 71, Create: 71, Version: 1},
		"newer":   {MemberMod: 9, MemberCreate: 4, Stamp: 90},
		"ranged":  {MemberMod: 4, MemberCreate: 4, Stamp: 40},
	} {
		got, known := cache.Get([]byte(key))
		require.True(t, known, key)
		require.Equal(t, want, got, key)
	}
	require.False(t, cache.Has([]byte("unknown")))
	require.False(t, cache.Has([]byte("unread")))
	got, known := cache.GetOverwritten([]byte("unread"))
	require.True(t, known)
	require.Equal(t, member.KeyState{MemberMod: 8, MemberCreate: 4, Stamp: 80, Overwritten: true}, got)
	require.False(t, cache.Has([]byte("removed")))
	_, known = cache.GetOverwritten([]byte("removed"))
	require.False(t, known, "a delete leaves nothing")
}
