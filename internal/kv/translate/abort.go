package translate

import (
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/metaetcd/metaetcd/internal/etcd/request"
	"github.com/metaetcd/metaetcd/internal/format"
)

// HeldLocks describes the locks that a cross-member transaction has on one member, either on the
// whole member or on some slots. It contains what any process needs to release them.
type HeldLocks struct {
	Holder format.Holder
	Whole  bool
	Slots  []int
	Leases []int64 // Leases lists the leases that the transaction keeps alive on the member.
}

// AbortRequest builds the request that writes a transaction's abort record on its primary, so
// that the transaction can never commit. Any process may send it. If the decision to commit is
// already stored, DecodeAbort returns that decision. The request requires the primary to be in
// the given epoch, so any process that might still send the decision is in that epoch or an older
// one.
func AbortRequest(id format.TxnID, epoch int64) *pb.TxnRequest {
	key := format.TxnKey(id)
	return &pb.TxnRequest{
		Compare: append(request.InEpoch(epoch), request.CreateIs(key, 0)),
		Success: []*pb.RequestOp{request.Put(&pb.PutRequest{
			Key:   key,
			Value: format.Decision{Aborted: true, Epoch: epoch}.Value(),
		}), PutManifest()},
		Failure: []*pb.RequestOp{
			request.Range(&pb.RangeRequest{Key: key}), request.Range(&pb.RangeRequest{Key: []byte(format.KeyFence)}),
		},
	}
}

// DecodeAbort parses the response to AbortRequest. It returns a nil decision if
// the transaction is aborted. It can fail with *WrongEpochError.
func DecodeAbort(resp *pb.TxnResponse) (*format.Decision, error) {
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
	if err != nil || d.Aborted {
		return nil, err
	}
	return &d, nil
}

// Release builds the request that removes the locks and lease holds of an aborted transaction, or
// of a participant that writes nothing (Participant.NoPart). A slot's lock has replaced its
// clock, so the request sets the slots' clocks to stamp. closed is a revision that the sender
// knows to be closed. There must be at most MaxCompares slots.
func (hold HeldLocks) Release(epoch, stamp, closed int64, maxTxnOps int) *pb.TxnRequest {
	cs := append(heldBy(hold.Holder, hold.Whole, hold.Slots), request.InEpoch(epoch)...)
	ops := releaseLeases(hold.Holder, hold.Leases)
	if hold.Whole {
		ops = append(ops, freeMember())
	} else {
		for _, s := range hold.Slots {
			ops = append(ops, request.Put(&pb.PutRequest{Key: format.SlotKey(s), Value: format.Number(stamp)}))
		}
		ops = append(ops, PutManifest(format.MarksOf(format.MarkTaken, stamp)...), raiseClock(epoch, stamp, closed))
	}
	return &pb.TxnRequest{Compare: cs, Success: grouped(ops, maxTxnOps), Failure: readFenceAndLock()}
}

// DecodeRejectedRelease parses the response to a Release whose guards have failed. It returns
// nil if the locks were gone already, and can fail with *WrongEpochError.
func DecodeRejectedRelease(epoch int64, resp *pb.TxnResponse) error {
	_, err := new(LockResult).decodeRejection(epoch, resp)
	return err
}
