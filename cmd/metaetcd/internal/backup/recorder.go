package backup

import (
	"bytes"
	"context"
	"crypto/rand"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"strings"
	"sync/atomic"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/metaetcd/metaetcd"
)

const (
	// segmentBytes is the size at which a segment is written without waiting for
	// the interval. The events of one revision are never split.
	segmentBytes = 16 << 20
	// patience is how long a segment waits for an answer of the meta cluster.
	// What has been received must become durable during an outage too.
	patience = 3 * time.Second
	// progressInterval is how often the recorder asks its watch for progress. A
	// watch may ignore a request while it catches up.
	progressInterval = 250 * time.Millisecond
)

// recorder writes one watch into segments. It does not read the watch while it
// writes, so a slow target makes the watch fall behind, and costs no memory.
type recorder struct {
	*runner
	meta     *metaetcd.Client
	stream   *stream
	observer *observer

	chain    string
	tip      *file    // the last segment; nil in a new chain
	pending  records  // what follows it
	received position // the end of pending
	headName string
	head     head // as stored

	// The recorder shares these with its snapshots.
	durable  atomic.Pointer[file] // tip, once the watch has caught up
	caughtUp chan struct{}        // closed then
	base     atomic.Pointer[file] // the newest snapshot that leads to tip, or nil
}

// newRecorder continues a span, or begins a chain at revision if from is nil.
func (r *runner) newRecorder(meta *metaetcd.Client, from *span, metaCluster uint64, revision int64) *recorder {
	rec := &recorder{
		runner:   r,
		meta:     meta,
		observer: newObserver(meta),
		chain:    chainName(metaCluster, now()),
		received: position{revision, now()},
		caughtUp: make(chan struct{}),
	}
	if from != nil {
		rec.chain, rec.tip, rec.received = from.chain.name, from.tip(), from.tip().position
		rec.base.Store(from.baseFor(Point{}).file)
	}
	rec.headName = rec.chain + "/" + strings.ToLower(rand.Text()[:12]) + "." + kindHead
	return rec
}

// record writes a segment in each interval, until the watch fails. Once stop is
// closed, it writes a last one with what was acknowledged until then.
func (r *recorder) record(ctx context.Context, stop <-chan struct{}) (err error) {
	if r.stream, err = openStream(ctx, r.meta, r.received.revision); err != nil {
		return err
	}
	defer r.stream.close()
	first := r.received.revision
	var goal position // a current revision that the watch has yet to reach, and when it was current
	var current time.Time
	for last := false; ; {
		next := time.Now().Add(r.Interval)
		if goal.revision == 0 {
			last = isClosed(stop)
			goal = r.probe(ctx)
		}
		broken := r.receive(goal.revision, time.Now().Add(min(r.Interval, patience)), nil)
		reached := goal.revision != 0 && r.received.revision >= goal.revision
		if reached {
			current, r.received.time, goal = goal.time, later(r.received.time, goal.time), position{}
		}
		if err := r.flush(ctx, first, current); err != nil || broken != nil {
			return errors.Join(broken, err)
		}
		if last && reached || ctx.Err() != nil {
			return ctx.Err()
		}
		if reached {
			if broken := r.receive(0, next, stop); broken != nil {
				return errors.Join(broken, r.flush(ctx, first, current))
			}
		}
	}
}

func isClosed(c <-chan struct{}) bool {
	select {
	case <-c:
		return true
	default:
		return false
	}
}

// probe returns the current revision and a time before it was read. The revision
// is 0 if a member or the coordinator does not respond.
func (r *recorder) probe(ctx context.Context) position {
	ctx, cancel := context.WithTimeout(ctx, patience)
	defer cancel()
	asked := time.Now().Truncate(time.Millisecond).UTC()
	revision, err := r.meta.Revision(ctx)
	if r.report(stepWatch, err); err != nil {
		return position{}
	}
	return position{revision, asked}
}

// receive reads the watch until it has reached goal, unless that is 0. It
// returns earlier at the deadline, when stop is closed, or with a full segment.
func (r *recorder) receive(goal int64, deadline time.Time, stop <-chan struct{}) error {
	timeout := time.After(time.Until(deadline))
	var poll <-chan time.Time
	if goal != 0 {
		poll = time.After(0)
	}
	for (goal == 0 || r.received.revision < goal) && len(r.pending) < segmentBytes {
		select {
		case resp, open := <-r.stream.responses:
			if !open {
				return r.stream.err
			}
			if err := r.add(resp); err != nil {
				return err
			}
		case <-poll:
			r.stream.requestProgress()
			poll = time.After(progressInterval)
		case <-timeout:
			return nil
		case <-stop:
			return nil
		}
	}
	return nil
}

// add appends a response of the watch to the pending segment.
func (r *recorder) add(resp *pb.WatchResponse) error {
	received := later(now(), r.received.time)
	if len(resp.Events) == 0 {
		return r.advance(position{resp.Header.Revision, r.received.time})
	}
	r.pending.addNumbers(recordTime, received.UnixMilli())
	for _, e := range resp.Events {
		if err := r.advance(position{e.Kv.ModRevision, received}); err != nil {
			return err
		}
		kind := recordDelete
		if e.Type == mvccpb.Event_PUT {
			kind = recordPut
			r.observer.notePut(e.Kv)
		}
		if err := r.pending.addPair(kind, e.Kv); err != nil {
			return err
		}
	}
	return nil
}

// advance fails at a cut. Keys change there without events, and retention knows
// the last state before it by the gap that follows.
func (r *recorder) advance(to position) error {
	if to.revision-r.received.revision >= cutJump {
		return fmt.Errorf("the revision has jumped from %d to %d: %w", r.received.revision, to.revision,
			rpctypes.ErrCompacted)
	}
	r.received = position{max(r.received.revision, to.revision), to.time}
	return nil
}

// flush writes what is pending, and then the head. The watch began after first,
// and has had every write that was acknowledged by current.
func (r *recorder) flush(ctx context.Context, first int64, current time.Time) error {
	if current.IsZero() && r.received.revision == first {
		return nil // it is not known yet whether the watch can continue the chain
	}
	r.observe(ctx)
	if r.tip == nil || len(r.pending) > 0 || r.received.revision > r.tip.revision {
		if err := r.putSegment(ctx, first); err != nil {
			return err
		}
	}
	h, base := head{Segment: r.tip.base(), Current: current}, r.base.Load()
	if base != nil {
		h.Snapshot = base.base()
	}
	if h != r.head {
		text, err := json.Marshal(h)
		if err == nil {
			err = r.put(ctx, stepSegment, r.headName, bytes.NewReader(text), int64(len(text)), nil)
		}
		if err != nil {
			return err
		}
		r.head = h
	}
	if !current.IsZero() && r.durable.Swap(r.tip) == nil {
		close(r.caughtUp)
	}
	if base != nil && base.revision <= r.tip.revision {
		r.metrics.restorable(position{r.tip.revision, current})
	}
	return nil
}

// observe appends the changes of users and leases to the pending segment.
func (r *recorder) observe(ctx context.Context) {
	reading, cancel := context.WithTimeout(ctx, r.Timeout)
	defer cancel()
	r.report(stepUsers, r.observer.addUsers(reading, &r.pending))
	err := r.observer.listLeases(reading, &r.pending)
	// The TTLs of many leases are spread over several segments.
	reading, cancel = context.WithTimeout(ctx, patience/2)
	defer cancel()
	r.report(stepLeases, errors.Join(err, r.observer.addLeases(reading, &r.pending)))
}

func (r *recorder) putSegment(ctx context.Context, first int64) error {
	h := header{
		Format:   formatVersion,
		Chain:    r.chain,
		Kind:     kindSegment,
		From:     first,
		Revision: r.received.revision,
		Time:     r.received.time,
	}
	if r.tip != nil {
		h = r.tip.child(kindSegment, r.received)
	}
	var content bytes.Buffer
	f, err := encode(&content, h, func(w io.Writer) error {
		_, err := w.Write(r.pending)
		return err
	})
	if err == nil {
		err = r.put(ctx, stepSegment, f.name(), bytes.NewReader(content.Bytes()), int64(content.Len()), nil)
	}
	if err != nil {
		return err
	}
	r.tip, r.pending = f, r.pending[:0]
	return nil
}
