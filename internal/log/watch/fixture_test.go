package watch

import (
	"context"
	"errors"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.uber.org/goleak"

	"github.com/metaetcd/metaetcd/internal/bridge"
	"github.com/metaetcd/metaetcd/internal/syncutil"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

// waitTimeout bounds waits that must succeed.
const waitTimeout = time.Minute

// fixture is a hub over a fake source.
type fixture struct {
	t   testing.TB
	src *fakeSource
	hub *Hub
}

func setup(t testing.TB, opts Options) *fixture {
	src := newSource()
	hub := startHub(src, opts)
	t.Cleanup(hub.stop)
	return &fixture{t, src, hub}
}

func startHub(src *fakeSource, opts Options) *Hub {
	h := New(syncutil.NewStopper(context.Background()), opts)
	h.Attach(context.Background(), src.source())
	return h
}

func (h *Hub) stop() {
	h.stopper.Stop(syncutil.ErrClosed)
	h.stopper.Wait()
}

// client is one watch stream.
type client struct {
	t      testing.TB
	cs     pb.Watch_WatchClient
	cancel context.CancelFunc
}

func (f *fixture) open() *client { return f.openFor(waitTimeout) }

func (f *fixture) openFor(d time.Duration) *client {
	ctx, cancel := context.WithTimeout(f.t.Context(), d)
	f.t.Cleanup(cancel)
	cs, err := bridge.WatchClient(f.hub).Watch(ctx)
	require.NoError(f.t, err)
	return &client{f.t, cs, cancel}
}

func createReq(r *pb.WatchCreateRequest) *pb.WatchRequest {
	return &pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: r}}
}

func cancelReq(id int64) *pb.WatchRequest {
	return &pb.WatchRequest{RequestUnion: &pb.WatchRequest_CancelRequest{CancelRequest: &pb.WatchCancelRequest{WatchId: id}}}
}

func progressReq() *pb.WatchRequest {
	return &pb.WatchRequest{RequestUnion: &pb.WatchRequest_ProgressRequest{ProgressRequest: &pb.WatchProgressRequest{}}}
}

func (c *client) send(r *pb.WatchRequest) { require.NoError(c.t, c.cs.Send(r)) }

func (c *client) recv() *pb.WatchResponse {
	r, err := c.cs.Recv()
	require.NoError(c.t, err)
	return r
}

// watch creates a watcher and returns the creation response.
func (c *client) watch(r *pb.WatchCreateRequest) *pb.WatchResponse {
	c.send(createReq(r))
	resp := c.recv()
	require.True(c.t, resp.Created)
	return resp
}

// events receives n events and formats them as etcdctl does.
func (c *client) events(n int) []string {
	var got []string
	for len(got) < n {
		r := c.recv()
		require.NotEmpty(c.t, r.Events, "%v", r)
		require.GreaterOrEqual(c.t, r.Header.Revision, r.Events[len(r.Events)-1].Kv.ModRevision)
		got = append(got, show(r)...)
	}
	require.Len(c.t, got, n)
	return got
}

// progress requests progress and returns the revision of the response, which
// must come next.
func (c *client) progress() int64 {
	c.send(progressReq())
	return c.recvProgress()
}

func (c *client) recvProgress() int64 {
	r := c.recv()
	require.True(c.t, isProgress(r) && r.WatchId == -1, "%v", r)
	return r.Header.Revision
}

func isProgress(r *pb.WatchResponse) bool {
	return len(r.Events) == 0 && !r.Created && !r.Canceled && r.CompactRevision == 0
}

func show(r *pb.WatchResponse) (s []string) {
	for _, ev := range r.Events {
		text := ev.Type.String() + " " + string(ev.Kv.Key)
		if ev.Type == mvccpb.Event_PUT {
			text += "=" + string(ev.Kv.Value)
		}
		if ev.PrevKv != nil {
			text += " was " + string(ev.PrevKv.Value)
		}
		s = append(s, text)
	}
	return s
}

var errBoom = errors.New("boom")

func eventually(t testing.TB, cond func() bool, msg string) {
	require.Eventually(t, cond, waitTimeout, time.Millisecond, msg)
}
