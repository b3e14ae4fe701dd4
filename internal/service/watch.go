package service

import (
	"context"
	"errors"
	"fmt"
	"sync"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/metaetcd/metaetcd/internal/engine"
)

// Watch implements etcd's Watch service.
type Watch struct {
	pb.UnsafeWatchServer
	Process *engine.Process
	Errors  Errors
}

// Watch implements pb.WatchServer.
func (s *Watch) Watch(stream pb.Watch_WatchServer) error {
	return s.Errors.Status(s.Process.Watch(stream))
}

var _ pb.WatchServer = (*Watch)(nil)

// watcher is a clientv3.Watcher whose watches fail once a member that they need
// has been unavailable for Config.AwayTimeout. clientv3 reports such an error
// only for a whole stream, so watcher keeps separate streams for each set of
// members.
type watcher struct {
	service *Watch
	dial    func(s pb.WatchServer) clientv3.Watcher

	mu        sync.Mutex
	byMembers map[string]clientv3.Watcher // by version of the topology and set of members
	closed    bool
}

// NewWatcher returns a Watcher that uses dial to connect to the service.
// Without an AwayTimeout, one such connection serves all watches.
func (s *Watch) NewWatcher(dial func(pb.WatchServer) clientv3.Watcher) clientv3.Watcher {
	if s.Process.WaitsForever() {
		return dial(s)
	}
	return &watcher{service: s, dial: dial, byMembers: map[string]clientv3.Watcher{}}
}

// Watch implements clientv3.Watcher.
func (w *watcher) Watch(ctx context.Context, key string, opts ...clientv3.OpOption) clientv3.WatchChan {
	op := clientv3.OpGet(key, opts...)
	e := w.service.Process.Now()
	return w.forMembers(e.Record().Version(), e.Reads.MembersOf(op.KeyBytes(), op.RangeBytes())).Watch(ctx, key, opts...)
}

func (w *watcher) forMembers(version int64, members []int) clientv3.Watcher {
	name := fmt.Sprint(version, members)
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.byMembers[name] == nil {
		w.byMembers[name] = w.dial(&timeoutWatchServer{service: w.service, version: version, members: members})
		if w.closed {
			_ = w.byMembers[name].Close() // it has no watches yet
		}
	}
	return w.byMembers[name]
}

func (w *watcher) all() (all []clientv3.Watcher) {
	w.mu.Lock()
	defer w.mu.Unlock()
	for _, o := range w.byMembers {
		all = append(all, o)
	}
	return all
}

// RequestProgress implements clientv3.Watcher. It ignores streams that have
// failed because a member is unavailable.
func (w *watcher) RequestProgress(ctx context.Context) error {
	for _, o := range w.all() {
		if err := o.RequestProgress(ctx); err != nil && !errors.Is(err, rpctypes.ErrNoLeader) {
			return err
		}
	}
	return nil
}

// Close implements clientv3.Watcher.
func (w *watcher) Close() error {
	w.mu.Lock()
	w.closed = true
	w.mu.Unlock()
	var errs []error
	for _, o := range w.all() {
		errs = append(errs, o.Close())
	}
	return errors.Join(errs...)
}
