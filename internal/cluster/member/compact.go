package member

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"math"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/metaetcd/metaetcd/internal/etcd/request"
	"github.com/metaetcd/metaetcd/internal/etcd/wire"
	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/log/history"
	"github.com/metaetcd/metaetcd/internal/log/mergedlog"
	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// ErrFrozen means that the topology may have changed since the clock's epoch.
// Another member may keep the compacted revision now.
var ErrFrozen = errors.New("metaetcd: a member is in a later epoch than the clock")

// RaiseCompacted raises this member's record of the meta cluster's compacted
// revision. It returns ErrCompacted if the record is already at or above rev.
// It retries while the member is unavailable, until ctx ends.
//
// After a retry, a record equal to rev counts as success, because an attempt
// whose response was lost may have raised it.
func (m *Member) RaiseCompacted(ctx context.Context, rev int64) error {
	key, want := []byte(format.KeyCompacted), format.Number(rev)
	attempts := 0
	req := &pb.TxnRequest{
		Compare: []*pb.Compare{request.ValueBelow(key, want)},
		Success: []*pb.RequestOp{request.Put(&pb.PutRequest{Key: key, Value: want})},
		Failure: []*pb.RequestOp{request.Range(&pb.RangeRequest{Key: key})},
	}
	if m.Epoch != nil {
		req.Compare = append(req.Compare, request.Unfrozen(m.Epoch()))
	}
	raise := func(ctx context.Context) (*pb.TxnResponse, error) {
		attempts++
		return m.Txn(ctx, req)
	}
	resp, err := wire.RetryTransient(ctx, raise)
	if status.Code(err) == codes.Unknown { // sent, but the outcome is unknown
		resp, err = wire.RetryTransient(ctx, raise)
	}
	if err != nil || resp.Succeeded {
		return err
	}
	if kvs := resp.Responses[0].GetResponseRange().GetKvs(); len(kvs) == 1 {
		switch order := bytes.Compare(kvs[0].Value, want); {
		case order == 0 && attempts > 1:
			return nil
		case order >= 0:
			return rpctypes.ErrGRPCCompacted
		case m.Epoch != nil:
			return ErrFrozen
		}
	}
	return fmt.Errorf("metaetcd: member %s has lost its record of the compacted revision", m.Name)
}

// compactedTimeout limits how long ReadCompacted waits for a member that hangs
// and is not yet known to be down.
const compactedTimeout = time.Second

// ReadCompacted reads each member's record of the compacted revision and passes
// it to found, concurrently. The highest one counts, because another member
// stores the revision while the home member is full. ReadCompacted skips members
// that are unavailable, and returns only errors that a retry would not cure.
func ReadCompacted(ctx context.Context, members []*Member, found func(rev int64)) error {
	ctx, cancel := context.WithTimeout(ctx, compactedTimeout)
	defer cancel()
	return syncutil.FanOutAll(len(members), func(i int) error {
		m := members[i]
		if !m.Up() {
			return nil
		}
		asking, done := syncutil.Until(ctx, m.UpContext())
		r, err := m.ReadRecords(asking)
		switch err = done(err); {
		case err == nil:
			found(r.Compacted)
		case ctx.Err() != nil, errors.Is(err, wire.ErrUnavailable), wire.IsTransient(err):
			return nil //nolint:nilerr // an unavailable member is skipped
		}
		return err
	})
}

// CompactedBound returns an upper bound of the compacted revision: the highest
// record of the home member, which it waits for, and of the available members. While
// the home member is full, a compaction may be recorded nowhere, so the bound is
// math.MaxInt64.
func CompactedBound(ctx context.Context, home *Member, members []*Member) (int64, error) {
	r, err := wire.RetryTransient(ctx, home.ReadRecords)
	if err != nil {
		return 0, err
	}
	if home.Full(ctx) {
		return math.MaxInt64, nil
	}
	var highest syncutil.Watermark
	err = ReadCompacted(ctx, members, func(rev int64) { highest.Raise(rev) })
	return max(r.Compacted, highest.Load()), cmp.Or(err, ctx.Err())
}

// LastRevisionUpTo returns the last member revision, at most newest, by which
// no stamp above the given one had been committed. It bisects the history of
// the clock record, so the stamp need not be closed. If that revision is
// compacted already, the result is some compacted revision.
func (m *Member) LastRevisionUpTo(ctx context.Context, stamp, newest int64) (int64, error) {
	past, from, to := m.History(), int64(0), newest
	for from < to {
		mid := to - (to-from)/2
		highest, err := history.Highest(ctx, past, mid)
		switch {
		case errors.As(err, new(*history.MemberCompactedError)), err == nil && highest <= stamp:
			from = mid
		case err != nil:
			return 0, wire.WithMember(m.Name, err)
		default:
			to = mid - 1
		}
	}
	return from, nil
}

// Compact compacts the member at its revision rev, or at the nearest safe one
// below. With physical, it waits until the space is free. It retries while the
// member is unavailable, until ctx ends. It succeeds if the member is already
// compacted further.
func (m *Member) Compact(ctx context.Context, rev int64, physical bool) error {
	at, err := wire.RetryTransient(ctx, func(ctx context.Context) (int64, error) { return m.safeCompactRevision(ctx, rev) })
	if err == nil {
		_, err = wire.RetryTransient(ctx, func(ctx context.Context) (*pb.CompactionResponse, error) {
			resp, err := m.KV.Compact(ctx, &pb.CompactionRequest{Revision: at, Physical: physical})
			m.OnRequest(m.Index, "compact", err)
			return resp, err
		})
	}
	if errors.Is(err, rpctypes.ErrGRPCCompacted) {
		return nil
	}
	return wire.WithMember(m.Name, err)
}

// safeCompactRevision returns the last member revision up to rev at which
// compacting is safe, or 0. etcd loses a key that was deleted and put again in
// exactly the revision that it is compacted at. Current versions write no such
// revision, but a member may still hold one. A revision that is already
// compacted is safe.
func (m *Member) safeCompactRevision(ctx context.Context, rev int64) (int64, error) {
	ctx, cancel := m.Stopper.WithContext(ctx)
	defer cancel()
	for ; rev > 0; rev-- {
		recreates, err := m.recreates(ctx, rev)
		if err != nil || !recreates {
			return rev, err
		}
	}
	return rev, nil
}

// recreates reports whether a member revision deletes a key and then puts it.
// Only a transaction with a member revision to itself can do so, and the
// manifest identifies those.
func (m *Member) recreates(ctx context.Context, rev int64) (bool, error) {
	resp, err := m.RangeAt(ctx, &pb.RangeRequest{Key: []byte(format.KeyManifest), Revision: rev})
	if errors.Is(err, rpctypes.ErrGRPCCompacted) {
		return false, nil // already compacted further
	}
	if err != nil || len(resp.Kvs) == 0 || resp.Kvs[0].ModRevision != rev {
		return false, err
	}
	entries, err := format.DecodeManifest(resp.Kvs[0].Value)
	if err != nil || len(entries) != 1 || entries[0].Kind != format.MarkExclusive && entries[0].Kind != format.MarkPart {
		return false, err
	}
	found := false
	err = m.History().Watch(ctx, rev, false, func(r mergedlog.MemberRevision) (bool, error) {
		found = r.Rev == rev && recreated(r.Events)
		return false, nil
	})
	if errors.As(err, new(*history.MemberCompactedError)) {
		return false, nil
	}
	return found, err
}

func recreated(evs []*mvccpb.Event) bool {
	deleted := map[string]struct{}{}
	for _, e := range evs {
		if e.Type == mvccpb.Event_DELETE {
			deleted[string(e.Kv.Key)] = struct{}{}
		} else if _, ok := deleted[string(e.Kv.Key)]; ok {
			return true
		}
	}
	return false
}
