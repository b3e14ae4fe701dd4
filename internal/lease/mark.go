package lease

import (
	"context"
	"errors"
	"slices"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/metaetcd/metaetcd/internal/etcd/request"
	"github.com/metaetcd/metaetcd/internal/etcd/wire"
	"github.com/metaetcd/metaetcd/internal/format"
)

// mark is what markDead has found on one member. It is zero if the member has no
// record of the grant, or was skipped.
type mark struct {
	dead bool // the member has a dead record
	own  bool // this request has marked the record; the rest is set only then

	entries *pb.RangeResponse // all of the lease's entries, or nil if there are many
	keyless bool              // there are none
	highest int64             // the highest stamp that had reached the member
}

func (m mark) isDead() bool { return m.dead }

// isFirst elects among the processes that mark a lease at the same time. This one goes
// on if it has marked a member with keys, or all records.
func isFirst(marks []mark) bool {
	hasKeys := slices.ContainsFunc(marks, func(m mark) bool { return m.own && !m.keyless })
	hasRivals := slices.ContainsFunc(marks, func(m mark) bool { return m.dead && !m.own })
	return hasKeys || !hasRivals
}

// markDead makes sure that no more keys are attached under the given records of a
// grant. It returns errEpoch if a member is in another epoch, and errHeld if a
// transaction may still attach a key there.
func (l *Lessor) markDead(ctx context.Context, epoch, id int64, recs []*format.LeaseRecord) ([]mark, error) {
	marks := make([]mark, len(recs))
	write, err := l.startWrite(ctx, l.marks, id, func(i int) *pb.TxnRequest {
		if !isLive(recs[i]) {
			return nil
		}
		return markRequest(epoch, id, *recs[i], request.Absent(format.HeldRange(id)))
	})
	if err != nil {
		return marks, err
	}
	return marks, l.forAvailable(ctx, nil, func(ctx context.Context, i int) error {
		if !isLive(recs[i]) {
			marks[i].dead = recs[i] != nil
			return nil
		}
		resp, err := l.finishWrite(ctx, write, i)
		marks[i], err = l.finishMark(i, id, *recs[i], resp, err)
		if errors.Is(err, errHeld) {
			marks[i], err = l.markHeld(ctx, i, epoch, id, *recs[i])
		}
		return err
	})
}

// finishMark takes a member's response to markRequest, or its error, and updates the cache.
func (l *Lessor) finishMark(member int, id int64, live format.LeaseRecord, resp *pb.TxnResponse, err error) (mark, error) {
	if wire.IsResponseTooLarge(err) { // The record is dead, so the next attempt reads pages.
		return mark{}, errMoved
	}
	if err != nil {
		return mark{}, err
	}
	m, err := parseMark(resp, live)
	if m.own {
		l.cache.Learn(member, resp.Header.Revision, id, deadRecord(live), true)
	}
	return m, err
}

// markRequest returns a transaction that marks a live record dead if the conditions
// hold, and reads the first entries.
//
// Removing a record without entries at once would save a commit. But if another member
// fails now, only dead records tell a Grant of the same id that it must wait for that
// member, and a restore that the lease has ended.
func markRequest(epoch, id int64, live format.LeaseRecord, conditions ...*pb.Compare) *pb.TxnRequest {
	key, guard := format.LeaseKey(id), request.InEpoch(epoch)
	entries, entriesEnd := format.AttachedRange(id)
	return &pb.TxnRequest{
		Compare: slices.Concat([]*pb.Compare{request.ValueIs(key, live.Encode())}, conditions, guard),
		Success: []*pb.RequestOp{
			putOp(key, deadRecord(live).Encode(), 0),
			entryPage(entries, entriesEnd, smallLeaseKeys),
			getOp([]byte(format.KeyClock), nil),
		},
		Failure: ifHolds(guard, getOp(key, nil)),
	}
}

// parseMark parses the response to markRequest.
func parseMark(resp *pb.TxnResponse, live format.LeaseRecord) (m mark, err error) {
	if !resp.Succeeded {
		t, err := nestedResponse(resp)
		if err != nil {
			return m, err
		}
		found, _, err := parseRecord(t.Responses[0].GetResponseRange())
		if found.Grant == live.Grant && !found.Dead {
			return m, errHeld
		}
		return mark{dead: found.Grant == live.Grant}, err
	}
	entries := resp.Responses[1].GetResponseRange()
	m = mark{own: true, dead: true, keyless: len(entries.GetKvs()) == 0}
	if !entries.GetMore() {
		m.entries = entries
	}
	m.highest, err = highestStamp(resp.Responses[2].GetResponseRange())
	return m, err
}

// highestStamp parses the result of reading a member's clock record.
func highestStamp(r *pb.RangeResponse) (int64, error) {
	if len(r.GetKvs()) == 0 {
		return 0, nil
	}
	clock, err := format.ParseClock(r.Kvs[0].Value)
	return clock.Highest, err
}
