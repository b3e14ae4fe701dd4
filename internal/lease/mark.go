package lease

import (
	"context"
	"fmt"
	"slices"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/metaetcd/metaetcd/internal/cluster/member"
	"github.com/metaetcd/metaetcd/internal/etcd/request"
	"github.com/metaetcd/metaetcd/internal/etcd/wire"
	"github.com/metaetcd/metaetcd/internal/format"
)

// mark is what markDead has found on one member. It is zero if the member has no
// record of the grant, or was skipped.
type mark struct {
	dead bool // the member has a dead record
	own  bool // this request has marked or removed the record; the rest is set only then

	entries *pb.RangeResponse // all of the lease's entries, or nil if there are many
	keyless bool              // there are none
	highest int64             // if keyless, the highest stamp that had reached the member
}

func (m mark) isDead() bool { return m.dead }

// markDead makes sure that no more keys are attached under the given records of a
// grant. It returns errEpoch if a member is in another epoch, and errMoved if a
// transaction holds the lease there.
func (l *Lessor) markDead(ctx context.Context, epoch, id int64, recs []*format.LeaseRecord) ([]mark, error) {
	marks := make([]mark, len(recs))
	removeEarly := l.removesEarly(id)
	write, err := l.startWrite(ctx, l.marks, id, func(i int) *pb.TxnRequest {
		if !isLive(recs[i]) {
			return nil
		}
		return markRequest(epoch, id, *recs[i], removeEarly)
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
		if wire.IsResponseTooLarge(err) { // The record is dead, so the next attempt reads pages.
			return errMoved
		}
		if err != nil {
			return err
		}
		marks[i], err = parseMark(resp, *recs[i])
		if marks[i].own {
			l.cache.Learn(i, resp.Header.Revision, id, deadRecord(*recs[i]), marks[i].dead)
		}
		return err
	})
}

// removesEarly reports whether a record without entries is removed instead of
// marked. That stops puts too, and saves one of the lease's three commits there.
//
// During a move, a copy may still bring an entry. A member that is down may be
// restored from a backup, and dead records then show which of its leases have
// ended; see Census. For the id, see isGenerated.
func (l *Lessor) removesEarly(id int64) bool {
	down := func(m *member.Member) bool { return !m.Up() }
	return isGenerated(id) && !l.moving() && !slices.ContainsFunc(l.cfg.Members, down)
}

// markRequest returns a transaction that marks a live record dead, and reads the
// first entries.
func markRequest(epoch, id int64, live format.LeaseRecord, removeEarly bool) *pb.TxnRequest {
	key, guard := format.LeaseKey(id), request.InEpoch(epoch)
	entries, entriesEnd := format.AttachedRange(id)
	putDead := putOp(key, deadRecord(live).Encode(), 0)
	ifKeyless := putDead
	if removeEarly {
		ifKeyless = deleteOp(key)
	}
	return &pb.TxnRequest{
		Compare: append([]*pb.Compare{request.ValueIs(key, live.Encode()), request.Absent(format.HeldRange(id))}, guard...),
		Success: []*pb.RequestOp{request.Txn(&pb.TxnRequest{
			Compare: []*pb.Compare{request.Absent(entries, entriesEnd)},
			Success: []*pb.RequestOp{ifKeyless, getOp([]byte(format.KeyClock), nil)},
			Failure: []*pb.RequestOp{putDead, entryPage(entries, entriesEnd, smallLeaseKeys)},
		})},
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
			return m, fmt.Errorf("a transaction holds the lease, or %w", errMoved)
		}
		return mark{dead: found.Grant == live.Grant}, err
	}
	t := resp.Responses[0].GetResponseTxn()
	m = mark{own: true, dead: t.Responses[0].GetResponseDeleteRange() == nil, keyless: t.Succeeded}
	read := t.Responses[1].GetResponseRange()
	if m.keyless {
		m.entries = &pb.RangeResponse{}
		m.highest, err = highestStamp(read)
	} else if !read.More {
		m.entries = read
	}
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
