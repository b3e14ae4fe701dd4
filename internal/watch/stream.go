package watch

import (
	"context"
	"errors"
	"io"
	"maps"
	"math/rand/v2"
	"slices"
	"sync"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/metaetcd/metaetcd/internal/keyspace"
)

// These are etcd's reasons for rejecting the creation of a watcher.
const (
	reasonEmptyRange  = "mvcc: watcher range is empty"
	reasonDuplicateID = "mvcc: duplicate watch ID provided on the WatchStream"
)

// maxPendingResponses limits a stream's requests whose response has not been
// sent. clientv3 sends and handles responses in one goroutine, so a small limit
// could deadlock both sides.
const maxPendingResponses = 1 << 14

// stream is one call of Watch, served by two goroutines. The receiver registers
// and cancels watchers. The sender, which is the handler itself, sends all
// responses. The dispatcher adds events to the queue.
type stream struct {
	queue
	hub           *Hub
	grpc          pb.Watch_WatchServer
	ctx           context.Context // the handler's
	responseSlots chan struct{}   // semaphore for pending responses
	leader        *leaderCheck    // nil unless the stream requires a leader

	// Guarded by Hub.mu.
	ended        bool // no more watchers can be registered
	queuedBehind behindItems

	watchersMu sync.Mutex
	watchers   map[int64]*watcher // by id; only the receiver modifies it
	nextID     int64              // owned by the receiver

	// The sender owns the remaining fields.
	behind            []*watcher // watchers that catch up from the log
	lagging           *index     // index of behind
	behindTurn        int        // round-robin position in behind
	progressWanted    bool       // a progress request is pending
	progressRev       int64      // lowest revision that satisfies it
	nextProgressRev   int64      // the same for later requests; 0 if there are none
	progressRequests  int        // number of progress requests so far
	positions         positions  // of the synced watchers at the start of this turn
	tick              bool       // the progress interval has passed
	ticks             int
	tickRev           int64 // the returned revision at that time
	scratch           []*watcher
	behindProcessed   int // items counted in queuedBehind and processed since the last report
	reported          int64
	replays           map[*replay]struct{} // running replays
	rangeWaiters      []*watcher           // watchers that wait for a range replay
	keyWaiters        []*watcher           // watchers that wait for a single-key replay
	keyReplays        []*replay            // single-key replays that have not started
	runningKeyReplays int                  // single-key replays in replays
	// replayTimer starts the waiting replays. It is nil if none are waiting, or
	// if they start when another one ends.
	replayTimer <-chan time.Time
	chunks      chan chunk
	reading     sync.WaitGroup
}

// behindItems summarizes the items in a stream's queue, or about to enter it,
// that put a watcher behind: their number and their lowest revision.
type behindItems struct {
	items  int
	lowest int64
}

// Watch implements pb.WatchServer.
func (h *Hub) Watch(g pb.Watch_WatchServer) error {
	ctx, cancel := context.WithCancel(g.Context())
	s := &stream{
		queue:         newQueue(h.opts.QueueBytes),
		hub:           h,
		grpc:          g,
		ctx:           ctx,
		responseSlots: make(chan struct{}, maxPendingResponses),
		leader:        h.newLeaderCheck(ctx),
		watchers:      map[int64]*watcher{},
		lagging:       newIndex(),
		queuedBehind:  behindItems{lowest: noRevision},
		reported:      noRevision,
		replays:       map[*replay]struct{}{},
		chunks:        make(chan chunk),
	}
	if o, ok := g.(Observer); ok {
		o.Observe(s.ranges)
	}
	defer s.reading.Wait()
	defer cancel()
	defer h.leave(s)

	broken := make(chan error, 1)
	go func() {
		// The handler does not wait for this goroutine, because Recv may return
		// only after the handler has.
		if err := s.receive(); err != nil {
			broken <- err
		}
	}()
	return s.send(broken)
}

// receive handles the client's requests until the stream fails or ends. As in
// etcd, a client that has closed its sending side keeps receiving.
func (s *stream) receive() error {
	for {
		req, err := s.grpc.Recv()
		if errors.Is(err, io.EOF) {
			return nil
		}
		if err != nil {
			return err
		}
		select {
		case s.responseSlots <- struct{}{}:
		case <-s.ctx.Done():
			return nil
		}
		if !s.handle(req) {
			<-s.responseSlots
		}
	}
}

// handle serves one request and reports whether it queued a response.
func (s *stream) handle(req *pb.WatchRequest) bool {
	switch u := req.GetRequestUnion().(type) {
	case *pb.WatchRequest_CreateRequest:
		return u.CreateRequest != nil && s.create(u.CreateRequest)
	case *pb.WatchRequest_CancelRequest:
		return u.CancelRequest != nil && s.cancel(u.CancelRequest.WatchId)
	case *pb.WatchRequest_ProgressRequest:
		if u.ProgressRequest == nil {
			return false
		}
		s.enqueue(item{kind: itemProgress, rev: s.hub.source().Returned()})
		return true
	default:
		return false
	}
}

func (s *stream) create(req *pb.WatchCreateRequest) bool {
	switch {
	case req.StartRevision < 0:
		s.reject(rpctypes.ErrCompacted.Error())
		return true
	case emptyRange(req):
		s.reject(reasonEmptyRange)
		return true
	case s.rejectsForLeader(keyspace.RangeOf(watchKey(req), req.RangeEnd)):
		s.reject(rpctypes.ErrNoLeader.Error())
		return true
	}
	w, ok := s.add(req)
	if !ok {
		s.reject(reasonDuplicateID)
		return true
	}
	return s.hub.create(w, req.StartRevision)
}

// reject responds to a create request that creates no watcher.
func (s *stream) reject(reason string) {
	s.enqueue(item{kind: itemResponse, resp: &pb.WatchResponse{
		Header:       s.hub.header(s.hub.source().Returned()),
		WatchId:      clientv3.InvalidWatchID,
		Created:      true,
		Canceled:     true,
		CancelReason: reason,
	}})
}

// add creates a watcher and assigns its id. It returns false if the requested
// id is in use.
func (s *stream) add(req *pb.WatchCreateRequest) (*watcher, bool) {
	s.watchersMu.Lock()
	defer s.watchersMu.Unlock()
	id := req.WatchId
	if id == clientv3.AutoWatchID {
		for s.watchers[s.nextID] != nil {
			s.nextID++
		}
		id = s.nextID
		s.nextID++
	} else if s.watchers[id] != nil {
		return nil, false
	}
	w := newWatcher(s, id, req)
	s.watchers[id] = w
	return w, true
}

// cancel ends a watcher. A request for an unknown id gets no response.
func (s *stream) cancel(id int64) bool {
	s.watchersMu.Lock()
	w := s.watchers[id]
	delete(s.watchers, id)
	s.watchersMu.Unlock()
	if w == nil {
		return false
	}
	s.hub.cancel(w)
	s.enqueue(item{kind: itemCanceled, w: w, resp: &pb.WatchResponse{
		Header:   s.hub.header(s.hub.source().Returned()),
		WatchId:  id,
		Canceled: true,
	}})
	return true
}

// snapshot appends the watchers to ws.
func (s *stream) snapshot(ws []*watcher) []*watcher {
	s.watchersMu.Lock()
	defer s.watchersMu.Unlock()
	return slices.AppendSeq(ws, maps.Values(s.watchers))
}

// progressInterval returns a stream's interval, with jitter to spread out
// streams that started together.
func (o Options) progressInterval() time.Duration {
	return o.ProgressInterval + rand.N(o.ProgressInterval/10+1)
}

// Observer is a gRPC stream whose owner needs to know what it watches.
type Observer interface {
	// Observe receives a function that returns the ranges of the stream's
	// watchers. It is safe for concurrent use.
	Observe(ranges func() []keyspace.Range)
}

func (s *stream) ranges() (ranges []keyspace.Range) {
	for _, w := range s.snapshot(nil) {
		ranges = append(ranges, w.keys())
	}
	return ranges
}
