package translate

import (
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/metaetcd/metaetcd/internal/cluster/request"
	"github.com/metaetcd/metaetcd/internal/format"
)

// Hold is what a transaction has on a member, as others find it.
type Hold struct {
	Holder format.Holder
	Whole  bool
	Slots  []int
	Leases []int64 // that it keeps alive
}

// GiveUp builds the request by which anybody makes sure that a transaction never will be decided, on its primary. DecodeGiveUp returns the
// decision if it is too late for that. The primary is in the epoch: whoever might decide the transaction is, or in an older one.
func GiveUp(id format.TxnID, epoch int64) *pb.TxnRequest {
	key := format.TxnKey(id)
	return &pb.TxnRequest{
		Compare: append(inEpoch(epoch), request.CreateIs(key, 0)),
		Success: []*pb.RequestOp{request.Put(&pb.PutRequest{Key: key, Value: format.Decision{GivenUp: true, Epoch: epoch}.Value()}), Note()},
		Failure: []*pb.RequestOp{request.Range(&pb.RangeRequest{Key: key}), request.Range(&pb.RangeRequest{Key: []byte(format.KeyFence)})},
	}
}

// DecodeGiveUp reads the answer to GiveUp. nil: the transaction is given up. It fails with *WrongEpochError.
func DecodeGiveUp(resp *pb.TxnResponse) (*format.Decision, error) {
	if resp.Succeeded {
		return nil, nil
	}
	if len(resp.Responses) != 2 {
		return nil, errShape
	}
	kvs := resp.Responses[0].GetResponseRange().GetKvs()
	if len(kvs) == 0 {
		return nil, parseWrongEpoch(resp.Responses[1:])
	}
	d, err := format.ParseDecision(kvs[0].Value)
	if err != nil || d.GivenUp {
		return nil, err
	}
	return &d, nil
}

// Abort builds the request by which anybody takes it away from a transaction that was given up: slots get the stamp as
// their clock, and leases are let go. closed is a revision that the sender knows to be closed. At most Width slots at once.
func (hold Hold) Abort(epoch, stamp, closed int64, maxTxnOps int) *pb.TxnRequest {
	cs := append(heldBy(hold.Holder, hold.Whole, hold.Slots), inEpoch(epoch)...)
	ops := letGo(hold.Holder, hold.Leases)
	if hold.Whole {
		ops = append(ops, freeMember())
	} else {
		for _, s := range hold.Slots {
			ops = append(ops, request.Put(&pb.PutRequest{Key: format.SlotKey(s), Value: format.Number(stamp)}))
		}
		ops = append(ops, Note(format.MarksOf(format.MarkTaken, stamp)...), raiseClock(epoch, stamp, closed))
	}
	return &pb.TxnRequest{Compare: cs, Success: grouped(ops, maxTxnOps)}
}
