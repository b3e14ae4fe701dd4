package damage

import (
	"context"
	"encoding/json"
	"errors"
	"slices"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"

	"github.com/metaetcd/metaetcd/internal/etcd/wire"
	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/log/history"
	"github.com/metaetcd/metaetcd/internal/log/mergedlog"
)

// Revisions calls fn with each member revision in (after, to], and with whether
// another client wrote it. It skips revisions that are compacted, and returns the
// last of those, or 0. m must not hide strays.
func Revisions(
	ctx context.Context, m history.Member, after, to int64, fn func(r mergedlog.MemberRevision, foreign bool) error,
) (compacted int64, err error) {
	parser := mergedlog.NewParser(0)
	for after < to {
		// Some versions of etcd drop the deletes of the compacted revision itself.
		// A watch that begins one revision early shows that the next is whole.
		err := m.Watch(ctx, max(after, 1), false, func(r mergedlog.MemberRevision) (bool, error) {
			if r.Rev <= after {
				return true, nil
			}
			if after = r.Rev; after > to {
				return false, nil
			}
			return after < to, fn(r, isForeign(parser, r))
		})
		gone, ok := errors.AsType[*history.MemberCompactedError](err)
		if !ok {
			return compacted, err
		}
		compacted, after = gone.Rev, max(after, gone.Rev)
	}
	return compacted, nil
}

// isForeign judges a whole revision by its manifests, as a stream does. Values
// prove nothing, because any may happen to parse as a header.
func isForeign(parser *mergedlog.Parser, r mergedlog.MemberRevision) bool {
	switch {
	case ByMover(r.Events):
		return false
	case BreaksRecords(r.Events):
		return true
	}
	// The parser converts the pairs in place.
	events := make([]*mvccpb.Event, len(r.Events))
	for i, ev := range r.Events {
		events[i] = &mvccpb.Event{Type: ev.Type, Kv: &mvccpb.KeyValue{
			Key:            ev.Kv.Key,
			Value:          ev.Kv.Value,
			CreateRevision: ev.Kv.CreateRevision,
			ModRevision:    ev.Kv.ModRevision,
			Version:        ev.Kv.Version,
		}}
	}
	_, _, err := parser.Parse(&mergedlog.MemberRevision{Rev: r.Rev, Events: events})
	return errors.Is(err, mergedlog.ErrForeignWrite)
}

// ByMover reports whether a move or a repair wrote a revision. Its user events
// have no stamp of their own, and no manifest names them.
func ByMover(evs []*mvccpb.Event) bool {
	return slices.ContainsFunc(evs, func(ev *mvccpb.Event) bool {
		return ev.Type == mvccpb.Event_PUT && string(ev.Kv.Key) == format.KeyMove
	})
}

// BreaksRecords reports whether a revision deletes or garbles a record in a way that
// the merged log would accept.
func BreaksRecords(evs []*mvccpb.Event) bool {
	return slices.ContainsFunc(evs, func(ev *mvccpb.Event) bool {
		switch string(ev.Kv.Key) { // A delete has an empty value.
		case format.KeyTopology:
			return !json.Valid(ev.Kv.Value)
		case format.KeyCompacted:
			_, err := format.ParseNumber(ev.Kv.Value)
			return err != nil
		case format.KeyLock, format.KeyAuth:
			return ev.Type == mvccpb.Event_DELETE
		}
		return false
	}) && !ByMover(evs)
}

// foreignWrite describes a member revision that is known to be foreign.
func foreignWrite(member string, rev int64, evs []*mvccpb.Event) *Error {
	users := Error{Member: member, Kind: Foreign, Revision: rev}
	records := Error{Member: member, Kind: BadRecords, Revision: rev}
	stamped := false
	for _, ev := range evs {
		switch kind := format.KindOf(ev.Kv.Key); {
		case kind == format.KindUser:
			users = users.withKey(ev.Kv.Key)
			if ev.Type == mvccpb.Event_DELETE {
				users.Deletes, records.Deletes = true, true
			}
		case ev.Type == mvccpb.Event_PUT && (kind == format.KindManifest || kind == format.KindNested):
			stamped = true
			fallthrough
		default:
			records = records.withKey(ev.Kv.Key)
		}
	}
	// A write of metaetcd is refused too if it replaces a foreign value that no
	// process had noticed. Its records are right.
	if len(users.Keys) > 0 && (stamped || len(records.Keys) == 0) {
		return &users
	}
	return &records
}

// search returns the foreign writes in (after, to] as one Error, or nil.
func search(ctx context.Context, m history.Member, member string, after, to int64) (found *Error, err error) {
	_, err = Revisions(ctx, m, after, to, func(r mergedlog.MemberRevision, foreign bool) error {
		if foreign {
			found = combine(found, foreignWrite(member, r.Rev, r.Events))
		}
		return nil
	})
	return found, err
}

// SinceLastWrite returns the foreign writes that follow metaetcd's last write to a member,
// or nil. Judge misses them on a member that has gone back, whose witness is of another log.
func SinceLastWrite(ctx context.Context, kv pb.KVClient, watches pb.WatchClient, member string) (*Error, error) {
	ctx, cancel := context.WithTimeout(ctx, maxSilence)
	defer cancel()
	var written, current int64
	for _, key := range []string{format.KeyTopology, format.KeyManifest} {
		resp, err := readerOf(kv)(ctx, []byte(key), 0)
		if err != nil {
			return nil, wire.WithMember(member, err)
		}
		current = resp.Header.GetRevision()
		for _, record := range resp.Kvs {
			written = max(written, record.ModRevision)
		}
	}
	found, err := search(ctx, history.NewMember(kv, watches, nil), member, written, current)
	return found, wire.WithMember(member, err)
}
