package read_test

import (
	"context"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/metaetcd/metaetcd/internal/engine"
	"github.com/metaetcd/metaetcd/internal/testutil/etcdfake"
	"github.com/metaetcd/metaetcd/internal/testutil/fakemeta"
)

// blockClosedRevision lets member 1 answer reads but take no write or fence, while a
// write is on its way there. It returns a process that has not written.
func (w *world) blockClosedRevision() (reader *engine.Engine, end func()) {
	reader = w.Open()
	w.Put(w.Key(0, 0), "old")
	w.Put(w.Key(1, 0), "old")
	thaw := w.Gates[1].Freeze(etcdfake.Writes)
	ctx, cancel := context.WithCancel(w.t.Context())
	go func() { _, _ = w.Writes.Put(ctx, &pb.PutRequest{Key: []byte(w.Key(1, 0))}) }()
	synctest.Wait()
	return reader, func() {
		cancel()
		thaw()
	}
}

// getAtOnce fails if a serializable get waits.
func (w *world) getAtOnce(e *engine.Engine, key string) *pb.RangeResponse {
	ctx, cancel := context.WithTimeout(w.t.Context(), time.Nanosecond)
	defer cancel()
	resp, err := e.Reads.Range(ctx, &pb.RangeRequest{Key: []byte(key), Serializable: true})
	require.NoError(w.t, err)
	return resp
}

func TestAProcessThatDoesNotWriteKeepsThePresent(t *testing.T) {
	run(t, func(t *testing.T, w *world) {
		reader, end := w.blockClosedRevision()
		defer end()
		key := w.Key(0, 0)
		rev := w.Put(key, "new")
		thawClock := w.Cluster.Clock.Freeze(nil)
		time.Sleep(2 * time.Second)
		require.Less(t, reader.Feeds.Closed(), rev)

		blocked := w.getAtOnce(reader, w.Key(1, 0))
		require.Equal(t, "old", string(blocked.Kvs[0].Value), "the process has returned no later revision yet")
		healthy := w.getAtOnce(reader, key)
		require.Equal(t, "new", string(healthy.Kvs[0].Value))
		require.Equal(t, rev, healthy.Header.Revision)
		require.Equal(t, rev, reader.Feeds.Known(), "later responses must not go back")

		thawClock()
		rev = w.Put(key, "newer")
		synctest.Wait()
		require.Equal(t, rev, reader.Feeds.PresentHeader().Revision)
		require.Equal(t, rev, reader.Feeds.Known())
	})
}

func TestASerializableReadWaitsForThePresentOnlyWhileThatMayClose(t *testing.T) {
	run(t, func(t *testing.T, w *world) {
		reader, end := w.blockClosedRevision()
		defer end()
		w.Put(w.Key(0, 0), "new")
		time.AfterFunc(5*time.Second, w.Gates[0].Freeze(etcdfake.Writes)) // delays the fence
		time.Sleep(1500 * time.Millisecond)
		read := func(req *pb.RangeRequest) []string {
			req.Serializable = true
			resp, err := reader.Reads.Range(t.Context(), req)
			return rangeResult{resp, err}.values(t)
		}
		require.Equal(t, []string{"old", "old"}, read(everything()), "member 1 never takes its fence")
		require.Equal(t, []string{"new"}, read(get(w.Key(0, 0))))
	})
}

// While a write is merely in flight, a header must not make later serializable reads wait for it.
func TestThePresentIsClosedOnHealthyMembers(t *testing.T) {
	run(t, func(t *testing.T, w *world) {
		reader, end := w.blockClosedRevision()
		defer end()
		rev := w.Put(w.Key(0, 0), "new")
		time.Sleep(500 * time.Millisecond)
		require.Less(t, reader.Feeds.PresentHeader().Revision, rev)
		w.getAtOnce(reader, w.Key(0, 0))
		w.getAtOnce(reader, w.Key(1, 0))
	})
}

// The process starts while all members are full and a write is lost, so it can close no
// revision. A serializable get must wait for one, and not read at revision 0.
func TestASerializableGetWaitsForAFirstRevision(t *testing.T) {
	run(t, func(t *testing.T, w *world) {
		_, _, err := w.Engine.Clock.Take(t.Context(), 1)
		require.NoError(t, err)
		key := w.Key(0, 0)
		rev := w.Put(key, "v")
		w.Close()
		for _, m := range w.Cluster.Members {
			m.SetFull(true)
		}
		late := w.Open()
		require.Zero(t, late.Feeds.Known())
		time.AfterFunc(5*time.Second, func() { w.Cluster.Members[0].SetFull(false) })

		ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
		defer cancel()
		resp, err := late.Reads.Range(ctx, &pb.RangeRequest{Key: []byte(key), Serializable: true})
		require.NoError(t, err)
		require.Len(t, resp.Kvs, 1)
		require.GreaterOrEqual(t, resp.Header.Revision, rev)
	})
}

func TestHealthReportsAMemberWhoseReadsWait(t *testing.T) {
	run(t, func(t *testing.T, w *world) {
		reader, end := w.blockClosedRevision()
		w.Put(w.Key(0, 0), "new")
		time.Sleep(30 * time.Second)
		err := reader.Health(t.Context())
		require.ErrorContains(t, err, "member "+fakemeta.Name(1))
		require.ErrorContains(t, err, "cannot be closed")
		require.NotContains(t, err.Error(), "member "+fakemeta.Name(0))
		end()
		time.Sleep(2 * time.Second)
		require.NoError(t, reader.Health(t.Context()))
	})
}
