package engine

import (
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/proto"

	"github.com/metaetcd/metaetcd/internal/fair"
	"github.com/metaetcd/metaetcd/internal/kv/translate"
)

// Meter implements fair.Process. It returns the meter for the named limit; see fair.Monitor.Meter.
func (p *Process) Meter(limit string) *fair.Meter { return p.limits.Meter(limit) }

// AnyDown implements fair.Process. It reports whether one of the members is known to be
// unavailable, or the coordinator has no leader and requests for those members need it.
func (p *Process) AnyDown(members fair.Members) bool {
	e := p.Now()
	for i, m := range e.Members {
		if members&fair.MembersOf(i) != 0 && !m.Up() {
			return true
		}
	}
	held, _ := e.Clock.Held()
	return members&fair.Serializable == 0 && !held && e.Clock.NoLeader()
}

// MembersOf implements fair.Process. It returns the members that req may have to wait for.
func (p *Process) MembersOf(req proto.Message) fair.Members {
	e := p.Now()
	switch r := req.(type) {
	case *pb.PutRequest:
		return e.membersOfRange(r.Key, nil)
	case *pb.DeleteRangeRequest:
		return e.membersOfRange(r.Key, r.RangeEnd)
	case *pb.RangeRequest:
		return e.membersOfRange(r.GetKey(), r.GetRangeEnd()) | serializableFlag(r.GetSerializable())
	case *pb.TxnRequest:
		return e.membersOfTxn(r) | serializableFlag((&translate.Plan{Req: r}).Serializable())
	case *pb.CompactionRequest, *pb.LeaseRevokeRequest:
		return fair.AnyMembers
	case *pb.LeaseTimeToLiveRequest:
		if r.Keys {
			return fair.AnyMembers
		}
	}
	return 0
}

func serializableFlag(serializable bool) fair.Members {
	if serializable {
		return fair.Serializable
	}
	return 0
}

func (e *Engine) membersOfRange(key, end []byte) fair.Members {
	switch {
	case len(key) == 0:
		return 0
	case len(end) == 0:
		return fair.MembersOf(e.ring.MemberOf(key))
	}
	return fair.MembersOf(e.Reads.MembersOf(key, end)...)
}

func (e *Engine) membersOfTxn(txn *pb.TxnRequest) (members fair.Members) {
	for _, c := range txn.GetCompare() {
		members |= e.membersOfRange(c.GetKey(), c.GetRangeEnd())
	}
	for _, branch := range [][]*pb.RequestOp{txn.GetSuccess(), txn.GetFailure()} {
		for _, op := range branch {
			read, del := op.GetRequestRange(), op.GetRequestDeleteRange()
			members |= e.membersOfRange(read.GetKey(), read.GetRangeEnd())
			members |= e.membersOfRange(del.GetKey(), del.GetRangeEnd())
			members |= e.membersOfRange(op.GetRequestPut().GetKey(), nil)
			members |= e.membersOfTxn(op.GetRequestTxn())
		}
	}
	return members
}
