package lease

import (
	"context"
	"fmt"
	"slices"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"

	"github.com/metaetcd/metaetcd/internal/etcd/request"
	"github.com/metaetcd/metaetcd/internal/format"
)

// errHeld means that a cross-member transaction may still attach a key to the lease.
var errHeld = fmt.Errorf("a transaction holds the lease, or %w", errMoved)

// rewrite is a put of a live record over itself, after the sentinel was seen missing.
type rewrite struct {
	epoch int64
	rev   int64 // member revision
}

// markHeld marks a member's record dead although transactions hold the lease. Under
// load their holds overlap, so a moment without any hold may never come.
//
//  1. Rewrite the record. A transaction that takes its hold later reads the new
//     mod revision, which no process can confirm without the sentinel (see Confirm).
//     So that transaction attaches no key.
//  2. Wait for the holds that are older than the rewrite.
//  3. Mark the record, whatever later holds there are.
//
// It returns errHeld instead of waiting. The cache remembers step 1 for the next attempt.
func (l *Lessor) markHeld(ctx context.Context, member int, epoch, id int64, live format.LeaseRecord) (mark, error) {
	cached, _ := l.cache.entry(member, id)
	if cached.rec != live || cached.rewritten.epoch != epoch {
		if err := l.rewriteRecord(ctx, member, epoch, id, live); err != nil {
			return mark{}, err
		}
		return mark{}, errHeld
	}

	resp, err := l.sendBatched(ctx, l.reaping.reads[member], request.Only(getOp(format.HeldRange(id))))
	if err != nil {
		return mark{}, err
	}
	mayAttach := func(hold *mvccpb.KeyValue) bool { return hold.CreateRevision <= cached.rewritten.rev }
	if slices.ContainsFunc(resp.Responses[0].GetResponseRange().GetKvs(), mayAttach) {
		return mark{}, errHeld
	}

	resp, err = l.sendBatched(ctx, l.reaping.writes[member], markRequest(epoch, id, live))
	return l.finishMark(member, id, live, resp, err)
}

// rewriteRecord takes step 1 of markHeld. It does nothing if the record or the epoch
// has changed, or if a restored coordinator has the sentinel again.
func (l *Lessor) rewriteRecord(ctx context.Context, member int, epoch, id int64, live format.LeaseRecord) error {
	s, _, err := l.sentinel(ctx, id)
	if err != nil || s.Grant == live.Grant {
		return err
	}
	key := format.LeaseKey(id)
	resp, err := l.sendBatched(ctx, l.reaping.writes[member], &pb.TxnRequest{
		Compare: append(request.InEpoch(epoch), request.ValueIs(key, live.Encode())),
		Success: []*pb.RequestOp{putOp(key, live.Encode(), 0)},
	})
	if err == nil && resp.Succeeded {
		l.cache.Learn(member, resp.Header.Revision, id, live, true)
		l.cache.noteRewrite(member, grant{id, live.Grant}, rewrite{epoch, resp.Header.Revision})
	}
	return err
}
