package check

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/metaetcd/metaetcd/internal/etcd/request"
	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/log/history"
)

// legacyClock is the advice for a record `clock` that disagrees with the
// manifests.
const legacyClock = "release 0.2 causes this, and later releases read the member correctly. " +
	"To clear the finding, write a key on this member, then compact at a later revision. " +
	"If that release never ran here, another client has written to the member"

// revisionsPerTxn is the number of member revisions that one request reads.
// Each takes two operations.
const revisionsPerTxn = lookupsPerTxn / 2

// readHighest returns the highest stamp that had reached the member by rev,
// even if the `clock` record has gone back. It returns 0 if the member was
// compacted meanwhile or a record is malformed, which other checks report.
func (m *member) readHighest(ctx context.Context, rev int64, timeout time.Duration) (int64, error) {
	// history.Highest retries forever, and needs a few dozen requests.
	ctx, cancel := context.WithTimeout(ctx, 4*timeout)
	defer cancel()
	highest, err := history.Highest(ctx, history.NewMember(m.kv, nil, nil), rev)
	if errors.As(err, new(*history.MemberCompactedError)) || errors.Is(err, format.ErrMalformed) {
		return 0, nil
	}
	return highest, err
}

// auditClock runs format.ClockAudit on the uncompacted member revisions in
// [from, to], and returns the first fault of each kind. It reads them one by
// one, because a watch from the past blocks the member's writers.
func (m *member) auditClock(ctx context.Context, from, to int64) ([]Finding, error) {
	var audit format.ClockAudit
	var found []Finding
	unseen := []error{format.ErrClockWentBack, format.ErrClockBehind, format.ErrClockUnnamed}
	for begun := false; from <= to; {
		revisions, err := m.readRevisions(ctx, from, min(from+revisionsPerTxn-1, to), !begun)
		if errors.Is(err, rpctypes.ErrGRPCCompacted) {
			audit, begun = format.ClockAudit{}, false
			from, err = m.firstReadable(ctx, from, to)
		}
		if err != nil {
			return nil, err
		}
		for _, puts := range revisions {
			fault := audit.Next(from, puts)
			if i := slices.IndexFunc(unseen, func(kind error) bool { return errors.Is(fault, kind) }); i >= 0 {
				found, unseen = append(found,
					Finding{m.name, fault.Error(), legacyClock}), slices.Delete(unseen, i, i+1)
			}
			from, begun = from+1, true
		}
	}
	return found, nil
}

// readRevisions returns the manifests and the `clock` record that each revision
// in [from, to] wrote. If begin is set, the first revision includes the `clock`
// record even if it did not write it.
func (m *member) readRevisions(ctx context.Context, from, to int64, begin bool) ([][]*mvccpb.KeyValue, error) {
	key, end := format.ManifestRange()
	req := &pb.TxnRequest{}
	for rev := from; rev <= to; rev++ {
		clock := &pb.RangeRequest{Key: []byte(format.KeyClock), Revision: rev, MinModRevision: rev}
		if begin && rev == from {
			clock.MinModRevision = 0
		}
		req.Success = append(req.Success, request.Range(clock), request.Range(&pb.RangeRequest{
			Key:            key,
			RangeEnd:       end,
			Revision:       rev,
			MinModRevision: rev,
		}))
	}
	resp, err := m.kv.Txn(ctx, req)
	if err != nil {
		return nil, err
	}
	var revisions [][]*mvccpb.KeyValue
	for pair := range slices.Chunk(resp.Responses, 2) {
		revisions = append(revisions,
			slices.Concat(pair[0].GetResponseRange().GetKvs(), pair[1].GetResponseRange().GetKvs()))
	}
	return revisions, nil
}

// firstReadable returns the first revision in (compacted, to] that is not
// compacted, or to+1 if there is none.
func (m *member) firstReadable(ctx context.Context, compacted, to int64) (int64, error) {
	readable := to + 1
	for compacted+1 < readable {
		mid := compacted + (readable-compacted)/2
		switch _, err := m.kv.Range(ctx, &pb.RangeRequest{Key: []byte(format.KeyClock), Revision: mid, CountOnly: true}); {
		case err == nil:
			readable = mid
		case errors.Is(err, rpctypes.ErrGRPCCompacted):
			compacted = mid
		default:
			return 0, err
		}
	}
	return readable, nil
}

// lowClock reports a `clock` record that is currently too low. The revision
// that lowered it may be older than those that the audit reads.
func (r *records) lowClock(member string) []Finding {
	if r.highest <= r.clock.Highest {
		return nil
	}
	return []Finding{
		{
			member,
			fmt.Sprintf("its `clock` record is at %d, below revision %d that it has seen", r.clock.Highest, r.highest),
			legacyClock,
		},
	}
}
