package history

import (
	"context"
	"errors"
	"fmt"
	"slices"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/metaetcd/metaetcd/internal/cluster/request"
	"github.com/metaetcd/metaetcd/internal/cluster/wire"
	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/keyspace"
	"github.com/metaetcd/metaetcd/internal/log/mergedlog"
	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// Member is the past of one member. It is safe for concurrent use.
type Member interface {
	// Watch calls fn with every revision of the whole keyspace from the member revision from on, in order and each
	// whole, until fn wants no more or fails; fn owns what it gets. Without prevKV previous values are left out. It
	// fails with a *MemberCompactedError if the member is compacted above from, and with the context's error and fn's.
	Watch(ctx context.Context, from int64, prevKV bool, fn func(r mergedlog.MemberRevision) (more bool, err error)) error
	// Clock returns the record `clock` as of a member revision: the highest stamp that had come to the member by
	// then, and a revision at or below which nothing came later; zero before it was initialised. It fails with a
	// *MemberCompactedError, without a revision, if the member is compacted above rev.
	Clock(ctx context.Context, rev int64) (format.ClockRecord, error)
	// Point returns a key as it is stored as of a member revision; nil: there is none. It fails like Clock.
	Point(ctx context.Context, rev int64, key []byte) (*mvccpb.KeyValue, error)
	// Range returns the pairs of a range as they are stored as of a member revision. It fails like Clock.
	Range(ctx context.Context, rev int64, keys keyspace.Range) ([]*mvccpb.KeyValue, error)
	// State returns a key, which is in a slot, as of a member revision. It fails like Clock.
	State(ctx context.Context, rev int64, key []byte, slot int) (KeyState, error)
	// Manifests returns the manifests of the member revisions in [from, to], which are at most manifestsAtOnce, each that has any. It fails
	// like Clock.
	Manifests(ctx context.Context, from, to int64) ([]mergedlog.MemberRevision, error)
	// Change returns what a member revision has of a key: its change, if there was one, without the previous value, and the manifests,
	// which tell its stamp. It fails like Clock where the revision before it is compacted.
	Change(ctx context.Context, rev int64, key []byte) (mergedlog.MemberRevision, error)
}

// MemberCompactedError says that member revisions below Rev are gone.
type MemberCompactedError struct {
	Rev int64 // 0: not known
}

func (e *MemberCompactedError) Error() string {
	if e.Rev == 0 {
		return "metaetcd: member is compacted"
	}
	return fmt.Sprintf("metaetcd: member is compacted at its revision %d", e.Rev)
}

// client is a Member that asks an etcd.
type client struct {
	kv    pb.KVClient
	watch pb.WatchClient
	point func(ctx context.Context, req *pb.RangeRequest) (*pb.RangeResponse, error)
}

// Of returns the past of the member whose services these are. point reads single keys: many are read at once.
func Of(kv pb.KVClient, watch pb.WatchClient, point func(ctx context.Context, req *pb.RangeRequest) (*pb.RangeResponse, error)) Member {
	return &client{kv, watch, point}
}

// errDone ends a watch that fn wants no more of.
var errDone = errors.New("the reader is done")

// Watch leaves nothing behind on return. A watch that breaks off goes on where it was.
func (c *client) Watch(ctx context.Context, from int64, prevKV bool, fn func(r mergedlog.MemberRevision) (bool, error)) error {
	for retry := (syncutil.Backoff{}); ; {
		var why error // of fn
		err := wire.Watch(ctx, c.watch, from, prevKV, func(evs []*mvccpb.Event) error {
			retry.Reset()
			if len(evs) == 0 {
				return nil
			}
			from = evs[len(evs)-1].Kv.ModRevision + 1
			more, err := eachRevision(evs, fn)
			if more && err == nil {
				return nil
			}
			why = err
			return errDone
		})
		switch compacted, ok := errors.AsType[*wire.CompactedError](err); {
		case errors.Is(err, errDone):
			return why
		case ok:
			return &MemberCompactedError{Rev: compacted.Rev}
		case !wire.BrokeOff(err) && ctx.Err() == nil:
			return rpctypes.Error(err)
		case !retry.Wait(ctx):
			return ctx.Err()
		}
	}
}

// eachRevision groups events by member revision.
func eachRevision(evs []*mvccpb.Event, fn func(r mergedlog.MemberRevision) (bool, error)) (more bool, err error) {
	for len(evs) > 0 {
		r := mergedlog.MemberRevision{Rev: evs[0].Kv.ModRevision}
		for len(evs) > 0 && evs[0].Kv.ModRevision == r.Rev {
			r.Events = append(r.Events, evs[0])
			evs = evs[1:]
		}
		if more, err := fn(r); !more || err != nil {
			return false, err
		}
	}
	return true, nil
}

// Clock implements Member.
func (c *client) Clock(ctx context.Context, rev int64) (format.ClockRecord, error) {
	found, err := c.read(ctx, &pb.RangeRequest{Key: []byte(format.KeyClock), Revision: rev})
	if err != nil || len(found[0]) == 0 {
		return format.ClockRecord{}, err
	}
	return format.ParseClock(found[0][0].Value)
}

// Point implements Member.
func (c *client) Point(ctx context.Context, rev int64, key []byte) (*mvccpb.KeyValue, error) {
	for retry := (syncutil.Backoff{}); ; {
		resp, err := c.point(ctx, &pb.RangeRequest{Key: key, Revision: rev})
		switch {
		case err == nil && len(resp.Kvs) > 0:
			return resp.Kvs[0], nil
		case err == nil:
			return nil, nil
		case errors.Is(err, rpctypes.ErrGRPCCompacted):
			return nil, &MemberCompactedError{}
		case !wire.Passing(err) || !retry.Wait(ctx):
			return nil, rpctypes.Error(err)
		}
	}
}

// Range implements Member.
func (c *client) Range(ctx context.Context, rev int64, keys keyspace.Range) ([]*mvccpb.KeyValue, error) {
	found, err := c.read(ctx, &pb.RangeRequest{Key: keys.Key, RangeEnd: keys.End, Revision: rev})
	if err != nil {
		return nil, err
	}
	return found[0], nil
}

// State implements Member.
func (c *client) State(ctx context.Context, rev int64, key []byte, slot int) (s KeyState, err error) {
	at := func(key []byte) *pb.RangeRequest { return &pb.RangeRequest{Key: key, Revision: rev} }
	found, err := c.read(ctx, at(key), at(format.SlotKey(slot)), at([]byte(format.KeyFence)), at([]byte(format.KeyClock)), at([]byte(format.KeyLock)))
	if err != nil {
		return s, err
	}
	for _, kv := range found[0] {
		s.Kv = kv
	}
	for _, kv := range slices.Concat(found[1], found[2], found[4]) {
		s.Changed = max(s.Changed, kv.ModRevision)
	}
	for _, kv := range found[1] {
		if s.Slot, err = format.ParseNumber(kv.Value); err == nil {
			_, s.Locked, err = format.ParseHolder(kv.Value)
		}
		if err != nil {
			return s, err
		}
	}
	for _, kv := range found[2] {
		if _, s.Fence, err = format.ParsePair(kv.Value); err != nil {
			return s, err
		}
	}
	for _, kv := range found[3] {
		clock, err := format.ParseClock(kv.Value)
		if err != nil {
			return s, err
		}
		s.Clock, s.ClockEpoch = clock.Highest, clock.Epoch
	}
	for _, kv := range found[4] {
		h, whole, err := format.ParseHolder(kv.Value)
		if err != nil {
			return s, err
		}
		s.Occupied = whole && h.Occupies()
		s.Locked = s.Locked || whole && !s.Occupied
	}
	return s, nil
}

// manifestsAtOnce is how many revisions' manifests one request asks for: members take at least 20 operations.
const manifestsAtOnce = 16

// Manifests implements Member.
func (c *client) Manifests(ctx context.Context, from, to int64) (revs []mergedlog.MemberRevision, err error) {
	var of []*pb.RangeRequest
	for rev := from; rev <= to; rev++ {
		of = append(of, manifestsOf(rev))
	}
	found, err := c.read(ctx, of...)
	for i, kvs := range found {
		if len(kvs) > 0 {
			revs = append(revs, mergedlog.MemberRevision{Rev: from + int64(i), Events: putsOf(kvs)})
		}
	}
	return revs, err
}

// manifestsOf asks for the manifests of a single revision: those that are older are not its own.
func manifestsOf(rev int64) *pb.RangeRequest {
	key, end := format.ManifestRange()
	return &pb.RangeRequest{Key: key, RangeEnd: end, Revision: rev, MinModRevision: rev}
}

func putsOf(kvs []*mvccpb.KeyValue) (evs []*mvccpb.Event) {
	for _, kv := range kvs {
		evs = append(evs, &mvccpb.Event{Kv: kv})
	}
	return evs
}

// Change implements Member.
func (c *client) Change(ctx context.Context, rev int64, key []byte) (mergedlog.MemberRevision, error) {
	r := mergedlog.MemberRevision{Rev: rev}
	found, err := c.read(ctx,
		&pb.RangeRequest{Key: key, Revision: rev - 1, KeysOnly: true},
		&pb.RangeRequest{Key: key, Revision: rev},
		manifestsOf(rev))
	if err != nil {
		return r, err
	}
	before, now := found[0], found[1]
	switch {
	case len(now) > 0 && now[0].ModRevision < rev, len(now)+len(before) == 0:
		return r, nil
	case len(now) > 0:
		r.Events = append(r.Events, &mvccpb.Event{Kv: now[0]})
	default:
		r.Events = append(r.Events, &mvccpb.Event{Type: mvccpb.Event_DELETE, Kv: &mvccpb.KeyValue{Key: key, ModRevision: rev}})
	}
	r.Events = append(r.Events, putsOf(found[2])...)
	return r, nil
}

// read reads ranges at member revisions. What a server says of a revision that it has is right, whether it lags or not; one that does not
// have it yet is asked linearizably.
func (c *client) read(ctx context.Context, ranges ...*pb.RangeRequest) ([][]*mvccpb.KeyValue, error) {
	serializable := true
	for retry := (syncutil.Backoff{}); ; {
		txn := &pb.TxnRequest{}
		for _, r := range ranges {
			r.Serializable = serializable
			txn.Success = append(txn.Success, request.Range(r))
		}
		resp, err := c.kv.Txn(ctx, txn)
		switch {
		case err == nil:
			found := make([][]*mvccpb.KeyValue, len(ranges))
			for i, r := range resp.Responses {
				found[i] = r.GetResponseRange().GetKvs()
			}
			return found, nil
		case errors.Is(err, rpctypes.ErrGRPCCompacted):
			return nil, &MemberCompactedError{}
		case errors.Is(err, rpctypes.ErrGRPCFutureRev) && serializable:
			serializable = false
		case !wire.Passing(err) || !retry.Wait(ctx):
			return nil, rpctypes.Error(err)
		}
	}
}
