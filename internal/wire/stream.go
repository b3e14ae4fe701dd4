package wire

import (
	"context"
	"errors"
	"sync"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/metaetcd/metaetcd/internal/lifetime"
)

// Answer is what a watcher of a stream brings; or, of none of them, that the stream has come as far as Rev.
type Answer struct {
	Watcher   int64 // clientv3.InvalidWatchID: none
	Created   bool
	Rev       int64           // where the cluster stood
	Events    []*mvccpb.Event // in order, whole revisions
	Canceled  bool            // it brings nothing more
	Compacted int64           // why it was canceled: the history before is gone; 0: for another Reason
	Reason    string
}

// Stream is one call of the Watch service. Watchers come and go on it. Its methods return at once, and may be called concurrently.
type Stream struct {
	mu    sync.Mutex
	queue []*pb.WatchRequest
	woken chan struct{}
}

// Open asks for a watcher. Whoever opens several names each, by an id above 0 that was never used on the stream.
func (s *Stream) Open(w *pb.WatchCreateRequest) {
	w.Fragment = true
	s.ask(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: w}})
}

// Close ends a watcher. What it has brought until then may still arrive.
func (s *Stream) Close(watcher int64) {
	s.ask(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CancelRequest{CancelRequest: &pb.WatchCancelRequest{WatchId: watcher}}})
}

// AskProgress asks how far the stream has come. There may be no answer, while some watcher is behind.
func (s *Stream) AskProgress() { s.ask(progressRequest) }

var progressRequest = &pb.WatchRequest{RequestUnion: &pb.WatchRequest_ProgressRequest{ProgressRequest: &pb.WatchProgressRequest{}}}

func (s *Stream) ask(r *pb.WatchRequest) {
	s.mu.Lock()
	s.queue = append(s.queue, r)
	s.mu.Unlock()
	lifetime.Wake(s.woken)
}

func (s *Stream) take() []*pb.WatchRequest {
	s.mu.Lock()
	defer s.mu.Unlock()
	rs := s.queue
	s.queue = nil
	return rs
}

// Follow keeps a stream until it fails: nothing is resumed. begin opens its first watchers. fn is called with what comes, in order, and no more is
// received before it returns.
//
// Responses come in fragments, of about the server's limit of a request each, whatever they hold together: what is kept is one
// fragment and one revision of each watcher. A server that hangs is noticed after a few seconds, by requests for progress.
func Follow(ctx context.Context, c pb.WatchClient, begin func(s *Stream), fn func(a Answer) error) error {
	ctx, cancel := context.WithCancelCause(clientv3.WithRequireLeader(ctx))
	var asking sync.WaitGroup
	defer asking.Wait()
	defer cancel(nil)
	stream, err := c.Watch(ctx, callOptions()...)
	if err != nil {
		return err
	}
	s := &Stream{woken: make(chan struct{}, 1)}
	begin(s)
	server, _ := c.(*watches)
	suspected, leave := server.follow()
	defer leave()
	silent := newLimit(func() { cancel(errSilent) })
	defer silent.stop()
	asking.Go(func() { s.send(ctx, stream, suspected, silent) })
	wait := server.patience(opening)
	parts := map[int64][]*mvccpb.Event{} // of responses whose last revision may go on in the next fragment
	for {
		silent.start(wait)
		resp, err := stream.Recv()
		silent.stop()
		switch {
		case err != nil && errors.Is(context.Cause(ctx), errSilent):
			server.heard(false) //nolint:contextcheck // the search is everybody's
			return errSilent
		case err != nil:
			return err
		case !resp.Created:
			server.heard(true) //nolint:contextcheck // it does not search then
		}
		wait = server.patience(silence)
		a := Answer{
			Watcher: resp.WatchId, Created: resp.Created, Rev: resp.Header.GetRevision(),
			Canceled: resp.Canceled || resp.CompactRevision != 0, Compacted: resp.CompactRevision, Reason: resp.CancelReason,
		}
		if part, ok := parts[a.Watcher]; ok {
			a.Events = part
			delete(parts, a.Watcher)
		}
		a.Events = append(a.Events, resp.Events...)
		if resp.Fragment {
			a.Events, parts[a.Watcher] = cut(a.Events)
		}
		if err := fn(a); err != nil {
			return err
		}
	}
}

// cut splits off the events of the last revision, which may not be all.
func cut(evs []*mvccpb.Event) (whole, part []*mvccpb.Event) {
	n := len(evs)
	for n > 0 && evs[n-1].Kv.ModRevision == evs[len(evs)-1].Kv.ModRevision {
		n--
	}
	return evs[:n:n], append([]*mvccpb.Event(nil), evs[n:]...)
}

// send sends what is asked for, and makes a server that lives send something now and then, until ctx ends. One that is suspected to hang is
// given less time for it.
func (s *Stream) send(ctx context.Context, stream pb.Watch_WatchClient, suspected <-chan struct{}, silent *limit) {
	tick := time.NewTicker(askEvery)
	defer tick.Stop()
	for {
		select {
		case <-s.woken:
		case <-tick.C:
			s.AskProgress()
		case <-suspected:
			silent.shorten(suspectSilence)
			s.AskProgress()
		case <-ctx.Done():
			return
		}
		for _, r := range s.take() {
			if stream.Send(r) != nil {
				return // Recv says why
			}
		}
	}
}

// limit calls a function when a time has passed since it was started, unless it was stopped. It is safe for concurrent use.
type limit struct {
	mu    sync.Mutex
	timer *time.Timer
	on    bool
}

func newLimit(f func()) *limit {
	l := &limit{timer: time.AfterFunc(time.Hour, f)}
	l.stop()
	return l
}

func (l *limit) start(d time.Duration) { l.set(d, true) }
func (l *limit) stop()                 { l.set(0, false) }

// shorten makes the time that is left shorter.
func (l *limit) shorten(d time.Duration) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.on {
		l.timer.Reset(d)
	}
}

func (l *limit) set(d time.Duration, on bool) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.on = on; on {
		l.timer.Reset(d)
	} else {
		l.timer.Stop()
	}
}
