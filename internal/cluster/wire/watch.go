package wire

import (
	"context"
	"errors"
	"fmt"
	"io"
	"sync/atomic"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

// CompactedError ends a watch that begins, or has fallen, behind what the cluster has kept.
type CompactedError struct{ Rev int64 }

func (e *CompactedError) Error() string {
	return fmt.Sprintf("metaetcd: the history is compacted at revision %d", e.Rev)
}

// errSilent ends a watch whose server does not answer any more.
var errSilent = errors.New("metaetcd: the server of a watch is silent")

// BrokeOff reports whether a watch ended for a reason that another attempt may not meet, soon: its connection or its server.
func BrokeOff(err error) bool {
	if errors.Is(err, errSilent) || errors.Is(err, io.EOF) {
		return true
	}
	code := status.Code(err)
	return code == codes.Unavailable || code == codes.Internal
}

const (
	// askEvery is how often the server of a watch is asked for a sign of life.
	askEvery = 500 * time.Millisecond
	// silence is how long it may send nothing at all, and opening how long until its first answer. Both double with each watch of a
	// client that ends so in a row, up to 64 times: a server may just be slow.
	silence, opening = 2 * time.Second, time.Second
	mostDoublings    = 6
	// maxBusy limits the silence of a stream whose server responds to probes.
	// It doubles like silence.
	maxBusy = time.Minute
	// suspectSilence is how long it may send nothing when a server of its cluster was found to hang.
	suspectSilence = 500 * time.Millisecond
)

// Watches is the Watch service of the cluster. It remembers whether the last watches met servers that did not answer.
func (s *Servers) Watches() pb.WatchClient {
	return &watches{conn: connOf(s.cli), servers: s}
}

type watches struct {
	conn    conn
	servers *Servers
	silent  atomic.Int32 // watches in a row
}

// Watch implements pb.WatchClient. It goes around a server that hangs.
func (w *watches) Watch(ctx context.Context, opts ...grpc.CallOption) (pb.Watch_WatchClient, error) {
	c, _ := w.connect()
	return c.Watch(ctx, opts...)
}

// connect returns the client for the next stream, and a probe that uses the
// same connection, so that it fails when that connection does.
func (w *watches) connect() (pb.WatchClient, serverProbe) {
	var via grpc.ClientConnInterface = w.conn
	if c := w.servers.detour(); c != nil {
		via = c
	}
	return pb.NewWatchClient(via), func(ctx context.Context, server uint64, timeout time.Duration) bool {
		return responds(ctx, pb.NewKVClient(via), len(w.servers.cli.Endpoints()), server, timeout)
	}
}

// patience is how long a time is at present.
func (w *watches) patience(d time.Duration) time.Duration {
	if w == nil {
		return d << mostDoublings
	}
	return d << min(w.silent.Load(), mostDoublings)
}

// follow returns where a watch is told that a server of its cluster hangs, and what ends that.
func (w *watches) follow() (suspected <-chan struct{}, leave func()) {
	if w == nil {
		return nil, func() {}
	}
	return w.servers.follow()
}

// heard notes that a server has answered, or has not.
func (w *watches) heard(answered bool) {
	switch {
	case w == nil:
	case answered:
		w.silent.Store(0)
	default:
		w.silent.Add(1)
		w.servers.seek()
	}
}

// Watch watches the whole keyspace of a cluster, from a revision on, until it fails: nothing is resumed.
// It calls fn with events in order, whole revisions at a time, and receives no more before that returns; without any when the server
// shows that it is there. Without prevKV previous values are left out.
//
// [Follow] says how it handles large responses and hung servers.
func Watch(ctx context.Context, c pb.WatchClient, from int64, prevKV bool, fn func(evs []*mvccpb.Event) error) error {
	begin := func(s *Stream) {
		s.Open(&pb.WatchCreateRequest{Key: []byte{0}, RangeEnd: []byte{0}, StartRevision: from, PrevKv: prevKV})
	}
	return Follow(ctx, c, begin, func(a Answer) error {
		switch {
		case a.Compacted != 0:
			return &CompactedError{a.Compacted}
		case a.Canceled:
			return status.Error(codes.FailedPrecondition, a.Reason)
		case len(a.Events) > 0:
			from = a.Events[len(a.Events)-1].Kv.ModRevision + 1
		}
		return fn(a.Events)
	})
}
