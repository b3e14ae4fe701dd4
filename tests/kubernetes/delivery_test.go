package kubernetes

import (
	"context"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"

	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/apimachinery/pkg/util/wait"
	"k8s.io/apimachinery/pkg/watch"
	"k8s.io/apiserver/pkg/storage"
	storagetesting "k8s.io/apiserver/pkg/storage/testing"
)

// runWatchSemantics is upstream's RunWatchSemantics without its demand on speed.
//
// That test creates a pod, and fails unless the event arrives within 150 ms. But etcd
// serves a watch from a past revision only every 100 ms, so even a plain etcd fails on
// a busy machine. Here the event is already in the channel when the 150 ms begin.
func runWatchSemantics(ctx context.Context, t *testing.T, store storage.Interface) {
	storagetesting.RunWatchSemantics(ctx, t, &delivering{Interface: store})
}

// delivering is a store that returns from Create when every watch of the object's
// namespace has the event in its channel.
type delivering struct {
	storage.Interface

	mu      sync.Mutex
	watches []*bufferedWatch
}

func (d *delivering) Watch(ctx context.Context, key string, opts storage.ListOptions) (watch.Interface, error) {
	source, err := d.Interface.Watch(ctx, key, opts)
	if err != nil {
		return nil, err
	}
	w := &bufferedWatch{Interface: source, prefix: key + "/", events: make(chan watch.Event, bufferedEvents)}
	go w.fill()
	d.mu.Lock()
	defer d.mu.Unlock()
	d.watches = append(d.watches, w)
	return w, nil
}

func (d *delivering) Create(ctx context.Context, key string, obj, out runtime.Object, ttl uint64) error {
	if err := d.Interface.Create(ctx, key, obj, out, ttl); err != nil {
		return err
	}
	created, err := versioner.ObjectResourceVersion(out)
	if err != nil {
		return err
	}
	isBehind := func(w *bufferedWatch) bool { return strings.HasPrefix(key, w.prefix) && w.reached.Load() < created }
	return wait.PollUntilContextTimeout(ctx, tick, timeout, true, func(context.Context) (bool, error) {
		d.mu.Lock()
		defer d.mu.Unlock()
		return !slices.ContainsFunc(d.watches, isBehind), nil
	})
}

// bufferedEvents leaves room for a scenario's five pods, and for bookmarks.
const bufferedEvents = 100

// bufferedWatch receives a watch's events before the test asks for them.
type bufferedWatch struct {
	watch.Interface

	prefix  string
	events  chan watch.Event
	reached atomic.Uint64 // the resource version of the newest event
}

func (w *bufferedWatch) ResultChan() <-chan watch.Event { return w.events }

func (w *bufferedWatch) fill() {
	defer close(w.events)
	for event := range w.Interface.ResultChan() {
		object := event.Object
		if timed, ok := object.(storage.WatchEventWithRecordTime); ok {
			object = timed.Unwrap()
		}
		version, err := versioner.ObjectResourceVersion(object)
		w.events <- event
		if err == nil { // an event of type Error has no version
			w.reached.Store(version)
		}
	}
}
