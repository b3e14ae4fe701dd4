package feed

import (
	"context"
	"errors"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/metaetcd/metaetcd/internal/keyspace"
	"github.com/metaetcd/metaetcd/internal/log/mergedlog"
	"github.com/metaetcd/metaetcd/internal/watch"
)

// source serves the parts of watch.Source that need a feed's members; see relay.
type source struct{ f *Feed }

// versionShift separates a member's index from the version of the topology in
// the numbers that the hub gets. They may outlive the version.
const versionShift = 16

func (s source) MembersOf(keys keyspace.Range) []int {
	members := s.f.cfg.Ring.MembersOf(keys.Key, keys.End)
	if len(members) == len(s.f.cfg.Members) {
		return nil
	}
	for i := range members {
		members[i] |= int(s.f.cfg.Period.Version) << versionShift
	}
	return members
}

// indexes undoes MembersOf. It returns false for those of another version.
func (s source) indexes(members []int) (indexes []int, ok bool) {
	for _, m := range members {
		if int64(m>>versionShift) != s.f.cfg.Period.Version {
			return nil, false
		}
		indexes = append(indexes, m&(1<<versionShift-1))
	}
	return indexes, true
}

// anyKey, as both key and end, is the range of all keys.
var anyKey = []byte{0}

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
	from, err := s.replayPast(ctx, keys, from, to, fn)
	if err != nil {
		return err
	}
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
	if from <= s.f.cfg.Period.First { // The key may have moved.
		return false, nil
	}
	if from >= s.f.Log.Floor() { // The log knows the events, though they may be unread.
		return true, s.Replay(ctx, keyspace.SetOf(keyspace.Range{Key: key}), from, to, fn)
	}
	ctx, cancel := s.f.cfg.Stopper.WithContext(ctx)
	defer cancel()
	return s.f.history.ReplayKey(ctx, key, from, to, fn)
}

// replayPast replays the revisions of earlier periods, and returns the revision
// to continue from.
func (s source) replayPast(ctx context.Context, keys keyspace.Set, from, to int64, fn func(evs []*mergedlog.Event) error) (int64, error) {
	for from <= to && from < s.f.cfg.Period.First {
		past, err := s.f.cfg.Past(from)
		if errors.Is(err, rpctypes.ErrGRPCCompacted) {
			err = &watch.CompactedError{Rev: max(s.f.cfg.Feeds.Compacted.Load(), from+1)}
		}
		if err == nil {
			err = past.history.Replay(ctx, keys, from, min(to, past.Log.Closed()), fn)
		}
		if err != nil {
			return 0, err
		}
		from = past.Log.Closed() + 1
	}
	if from == s.f.cfg.Period.First { // It has no event, and may not be closed while a member is unavailable.
		from++
	}
	return from, nil
}
