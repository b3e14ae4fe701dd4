package feed

import (
	"context"
	"errors"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/metaetcd/metaetcd/internal/keyspace"
	"github.com/metaetcd/metaetcd/internal/log/mergedlog"
	"github.com/metaetcd/metaetcd/internal/watch"
)

// source adapts a Feed to watch.Source.
type source struct{ f *Feed }

func (s source) Closed() int64 { return s.f.Log.Closed() }

func (s source) Moved() <-chan struct{} { return s.f.Log.Moved() }

func (s source) MembersOf(keys keyspace.Range) []int {
	if members := s.f.cfg.Ring.MembersOf(keys.Key, keys.End); len(members) < len(s.f.cfg.Members) {
		return members
	}
	return nil
}

// Stuck also returns true while there is no W, because the feed was opened in
// degraded mode.
func (s source) Stuck() bool { return s.Closed() == 0 || s.f.Fencer.Stuck() }

// anyKey, as both key and end, is the range of all keys.
var anyKey = []byte{0}

func (s source) ClosedOn(members []int) int64 { return s.f.Log.ClosedFor(members, anyKey, anyKey) }

func (s source) SinceOn(members []int, from int64, maxEvents int) ([]*mergedlog.Event, int64, error) {
	return s.f.Log.SinceFor(members, anyKey, anyKey, from, maxEvents)
}

func (s source) Done() <-chan struct{} { return s.f.Done() }

func (s source) Since(from int64, maxEvents int) ([]*mergedlog.Event, int64, error) {
	return s.f.Log.Since(from, maxEvents)
}

func (s source) Follow(keys keyspace.Range) {
	for _, m := range s.f.cfg.Ring.MembersOf(keys.Key, keys.End) {
		s.f.streams[m].want(keys)
	}
}

func (s source) Leave(keys keyspace.Range) {
	for _, m := range s.f.cfg.Ring.MembersOf(keys.Key, keys.End) {
		s.f.streams[m].leave(keys)
	}
}

// coverTimeout limits how long a watch from the current revision waits for its
// keys to be covered, because a member may be unavailable.
const coverTimeout = time.Second

func (s source) Covered(ctx context.Context, keys keyspace.Range) (above int64) {
	ctx, cancel := context.WithTimeout(ctx, coverTimeout)
	defer cancel()
	for _, m := range s.f.cfg.Ring.MembersOf(keys.Key, keys.End) {
		highest, ok := s.f.streams[m].covered(ctx, keys)
		if !ok {
			return 0
		}
		above = max(above, highest)
	}
	s.f.cfg.Feeds.RecordReturned(above)
	return above
}

const (
	// replayBatch is the number of log events that Replay handles at a time.
	replayBatch = 512
	// maxUnread limits the unread events of a batch that are read one by one.
	// Above it, replaying the members' histories is faster.
	maxUnread = 128
)

// Replay serves events from the log where it can, and reads the rest from the
// members.
func (s source) Replay(ctx context.Context, keys keyspace.Set, from, to int64, fn func(evs []*mergedlog.Event) error) error {
	ctx, cancel := s.f.cfg.Stopper.WithContext(ctx)
	defer cancel()
	for from <= to {
		evs, next, err := s.f.Log.Since(from, replayBatch)
		unread := 0
		for _, e := range evs {
			if e.Unread != nil && keys.Overlaps(e.Keys()) {
				unread++
			}
		}
		if err != nil || next == from || unread > maxUnread {
			return s.f.history.Replay(ctx, keys, from, to, fn)
		}
		if evs, err = s.f.history.Fill(ctx, evs, keys); err != nil {
			return err
		}
		if err := mergedlog.EachStamp(evs, func(stamp []*mergedlog.Event) error {
			if stamp[0].Rev > to {
				return nil
			}
			return fn(stamp)
		}); err != nil {
			return err
		}
		from = next
	}
	return nil
}

func (s source) ReplayKey(ctx context.Context, key []byte, from, to int64, fn func(evs []*mergedlog.Event) error) (bool, error) {
	if from >= s.f.Log.Floor() { // The log knows the events, though they may be unread.
		return true, s.Replay(ctx, keyspace.SetOf(keyspace.Range{Key: key}), from, to, fn)
	}
	ctx, cancel := s.f.cfg.Stopper.WithContext(ctx)
	defer cancel()
	return s.f.history.ReplayKey(ctx, key, from, to, fn)
}

func (s source) Compacted() int64 { return s.f.cfg.Feeds.Compacted.Load() }

func (s source) Returned() int64 { return s.f.cfg.Feeds.Known() }

func (s source) RecordReturned(rev int64) { s.f.cfg.Feeds.RecordReturned(rev) }

func (s source) Await(rev int64) { s.f.Fencer.Await(s.f.cfg.Clock.Epoch(), min(rev, s.Returned())) }

func (s source) Header() *pb.ResponseHeader { return s.f.cfg.Feeds.Header() }

func (s source) Passed(rev int64) {
	s.f.passed.Raise(rev)
	s.f.Forget()
}

func (s source) Floor() int64 { return s.f.Log.Floor() }

func (s source) ReplayTo() int64 { return s.f.Log.ReplayTo() }

func (s source) Needs(rev int64) { s.f.Log.Needs(rev) }

// Err returns why the feed ended. It reports an overrun as a compaction, as
// etcd would.
func (s source) Err() error {
	if !s.f.Ended() {
		return nil
	}
	<-s.Done()
	err := s.f.Err()
	if errors.Is(err, mergedlog.ErrOverrun) {
		return &watch.CompactedError{Rev: s.Compacted()}
	}
	return err
}
