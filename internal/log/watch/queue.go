package watch

import (
	"sync"
	"sync/atomic"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/metaetcd/metaetcd/internal/log/mergedlog"
	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// itemKind says what the sender does with an item.
type itemKind uint8

const (
	itemEvents   itemKind = iota // Send item.events to the watcher item.w, which then has everything up to item.rev.
	itemBehind                   // Catch up the watcher item.w from item.rev.
	itemCreated                  // Send item.resp. If item.rev > 0, catch up the watcher item.w from there.
	itemResponse                 // Send item.resp, which concerns no watcher.
	itemCanceled                 // Send item.resp, and forget the watcher item.w.
	itemProgress                 // Answer a progress request, at item.rev or above.
)

// item is one entry of a stream's queue.
type item struct {
	kind   itemKind
	charge int64  // bytes charged to the queue
	batch  *batch // set only on the first item of a batch in each queue
	w      *watcher
	events []*mergedlog.Event
	resp   *pb.WatchResponse
	rev    int64
}

// control reports whether the item responds to a client's request. Such an item holds a place in
// the semaphore stream.responseSlots until the sender processes it.
func (it *item) control() bool { return it.kind >= itemCreated }

// batch holds the events that one step of the dispatcher matched for one range.
// All queues that receive it share the events.
type batch struct {
	rev    int64
	events []*mergedlog.Event
	bytes  int64
	queues atomic.Int64 // number of queues that hold the batch
}

const (
	// itemOverhead is the number of bytes that each item counts against the queues' limits, in
	// addition to its events.
	itemOverhead = 96
	// queueReserve is how many bytes a queue may hold even if the limit for all queues has
	// been reached. Without it, stalled streams could make the watchers of all other streams
	// fall behind.
	queueReserve = 64 << 10
	// maxReusedItems is the largest capacity of an item slice that is reused.
	maxReusedItems = 4096
)

// queueTotal limits the memory of all queues of a hub. It counts a batch once,
// however many queues hold it.
type queueTotal struct {
	limit int64
	bytes atomic.Int64
}

// fits reports whether the limit for all queues leaves room for one more item. b is the batch whose
// events the item adds to its queue, or nil.
func (t *queueTotal) fits(b *batch) bool {
	need := int64(itemOverhead)
	if b != nil && b.queues.Load() == 0 {
		need += b.bytes
	}
	return t.bytes.Load()+need <= t.limit
}

func (t *queueTotal) charge(b *batch) {
	n := int64(itemOverhead)
	if b != nil && b.queues.Add(1) == 1 {
		n += b.bytes
	}
	t.bytes.Add(n)
}

func (t *queueTotal) refund(b *batch) {
	n := int64(itemOverhead)
	if b != nil && b.queues.Add(-1) == 0 {
		n += b.bytes
	}
	t.bytes.Add(-n)
}

// queue holds the items that wait for a stream's sender. It is safe for any
// number of producers and one consumer.
type queue struct {
	limit int64
	bytes atomic.Int64 // bytes is the size charged for unsent events. It may exceed q.limit by one batch.
	total *queueTotal
	wake  chan struct{}

	mu    sync.Mutex
	items []item
	// last is the batch that was queued last. Further items of that batch are not charged for its
	// events again.
	last *batch

	taken []item // taken holds the items that take has last returned. Only the consumer uses it.
}

func newQueue(limit int, total *queueTotal) queue {
	return queue{limit: int64(limit), total: total, wake: make(chan struct{}, 1)}
}

// offer queues own, the events of the batch b that w needs. It returns false if that would exceed
// this queue's limit, or the limit for all queues.
func (q *queue) offer(w *watcher, b *batch, own []*mergedlog.Event) bool {
	q.mu.Lock()
	defer q.mu.Unlock()
	it := item{kind: itemEvents, w: w, events: own, rev: b.rev, charge: itemOverhead}
	if q.last != b {
		it.batch = b
		it.charge += b.bytes
	}
	queued := q.bytes.Load()
	overLimit := queued > 0 && queued+it.charge > q.limit
	overReserve := queued+it.charge > queueReserve
	if overLimit || (overReserve && !q.total.fits(it.batch)) {
		return false
	}
	q.last = b
	q.bytes.Add(it.charge)
	q.total.charge(it.batch)
	q.pushLocked(it)
	return true
}

// enqueue queues an item regardless of the limit. The number of such items is
// bounded by the number of watchers and by stream.responseSlots.
func (q *queue) enqueue(it item) {
	q.mu.Lock()
	defer q.mu.Unlock()
	q.pushLocked(it)
}

func (q *queue) pushLocked(it item) {
	q.items = append(q.items, it)
	if len(q.items) == 1 {
		q.wakeSender()
	}
}

// wakeSender makes the consumer check its stream again.
func (q *queue) wakeSender() { syncutil.Wake(q.wake) }

// take returns all queued items. The slice is valid until the next call.
func (q *queue) take() []item {
	clear(q.taken)
	if cap(q.taken) > maxReusedItems {
		q.taken = nil
	}
	q.mu.Lock()
	defer q.mu.Unlock()
	q.items, q.taken = q.taken[:0], q.items
	q.last = nil
	return q.taken
}

// sent subtracts a processed item's bytes from the sizes of this queue and of all queues, and
// clears the item.
func (q *queue) sent(it *item) {
	if it.charge > 0 {
		q.bytes.Add(-it.charge)
		q.total.refund(it.batch)
	}
	*it = item{}
}

// discard drops the items that were not sent, so that they stop counting against the limit for all
// queues. The consumer calls it once the stream has no synced watchers.
func (q *queue) discard() {
	for i := range q.taken {
		q.sent(&q.taken[i])
	}
	left := q.take()
	for i := range left {
		q.sent(&left[i])
	}
}
