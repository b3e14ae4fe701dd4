package watch

import (
	"context"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/metaetcd/metaetcd/internal/keyspace"
	"github.com/metaetcd/metaetcd/internal/log/mergedlog"
	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// countedHistory counts the replays that are under way.
type countedHistory struct {
	History
	open, begun atomic.Int64
}

func (h *countedHistory) Replay(ctx context.Context, keys keyspace.Set, from, to int64, fn func([]*mergedlog.Event) error) error {
	h.begun.Add(1)
	h.open.Add(1)
	defer h.open.Add(-1)
	return h.History.Replay(ctx, keys, from, to, fn)
}

// A client that does not read keeps no replay open. One that reads very slowly gets
// every event once, and restarts its replay only a few times.
func TestStalledClientsHoldNoReplay(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const events = 300
		f := &fixture{t: t, src: newSource(), hub: New(syncutil.NewStopper(t.Context()), Options{MaxRequestBytes: 1})}
		t.Cleanup(f.hub.stop)
		for range events {
			f.src.commit(put("k", "v"))
		}
		f.src.set(func(f *fakeSource) { f.floor = events + 2 })
		src, past := f.src.source(), &countedHistory{History: f.src}
		src.History = past
		f.hub.Attach(t.Context(), src)

		c := f.openFor(24 * time.Hour)
		c.watch(&pb.WatchCreateRequest{Key: []byte("k"), RangeEnd: []byte("l"), StartRevision: 2})
		time.Sleep(time.Hour)
		require.EqualValues(t, 1, past.begun.Load())
		require.Zero(t, past.open.Load())

		for next := int64(2); next < events+2; time.Sleep(10 * time.Second) {
			for _, ev := range c.recv().Events {
				require.Equal(t, next, ev.Kv.ModRevision)
				next++
			}
		}
		require.EqualValues(t, events+1, c.progress())
		require.LessOrEqual(t, past.begun.Load(), int64(6))
	})
}
