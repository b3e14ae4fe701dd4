package freeze

import (
	"context"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/metaetcd/metaetcd/internal/etcd/request"
	"github.com/metaetcd/metaetcd/internal/etcd/wire"
	"github.com/metaetcd/metaetcd/internal/format"
)

// State is an etcd's records at one revision. A record that is missing or malformed has
// its zero value.
type State struct {
	EtcdID   uint64
	Revision int64

	Topology    *format.TopologyRecord
	Unreadable  error                // why a topology record that exists is nil above
	TopologyRev int64                // the mod revision, or 0
	Claim       *format.ImportRecord // the import record of a replacement
	ClaimRev    int64

	Epoch   int64
	Highest int64 // the highest stamp or fence

	fenceRaw []byte
	fence    int64
	clock    format.ClockRecord
}

// StateReads returns the operations whose responses ParseState takes. They avoid ranges,
// which would count all keys.
func StateReads() []*pb.RequestOp {
	return []*pb.RequestOp{
		request.Get(format.KeyTopology), request.Get(format.KeyImport), request.Get(format.KeyFence), request.Get(format.KeyClock),
	}
}

// ParseState parses the response to a transaction whose first operations are
// StateReads.
func ParseState(resp *pb.TxnResponse) State {
	s := State{EtcdID: resp.Header.GetClusterId(), Revision: resp.Header.GetRevision()}
	if kv := request.Found(resp.Responses[0]); kv != nil {
		t, err := format.ParseTopology(kv.Value)
		s.TopologyRev, s.Unreadable = kv.ModRevision, err
		if err == nil {
			s.Topology = &t
		}
	}
	if kv := request.Found(resp.Responses[1]); kv != nil {
		s.ClaimRev = kv.ModRevision
		if r, err := format.ParseImport(kv.Value); err == nil && r.Replaces != nil {
			s.Claim = &r
		}
	}
	s.fenceRaw = request.Found(resp.Responses[2]).GetValue()
	s.Epoch, s.fence, _ = format.ParsePair(s.fenceRaw)
	s.clock, _ = format.ParseClock(request.Found(resp.Responses[3]).GetValue())
	s.Highest = max(s.fence, s.clock.Highest)
	return s
}

// ReadState reads the state of the named etcd. It fails if that has no space for a write:
// a full etcd rejects a transaction with a put, even in a branch that is not taken.
func ReadState(ctx context.Context, name string, kv pb.KVClient) (State, error) {
	resp, err := kv.Txn(ctx, &pb.TxnRequest{
		Compare: []*pb.Compare{request.ModIs([]byte(format.KeyFence), 1)}, // etcd modifies no key at revision 1
		Success: []*pb.RequestOp{request.Set(format.KeyFence, nil)},
		Failure: StateReads(),
	})
	if err != nil {
		return State{}, wire.WithMember(name, err)
	}
	return ParseState(resp), nil
}

// Run returns the run that has claimed the etcd, or "".
func (s State) Run() string {
	if s.Claim == nil {
		return ""
	}
	return s.Claim.Run
}

// Known returns the topology that the etcd has or had, or nil.
func (s State) Known() *format.TopologyRecord {
	if s.Topology == nil && s.Claim != nil {
		return &s.Claim.Topology
	}
	return s.Topology
}

// Unchanged holds while the etcd has the topology and the claim that s has.
func (s State) Unchanged() []*pb.Compare {
	return []*pb.Compare{request.ModIs([]byte(format.KeyTopology), s.TopologyRev), request.ModIs([]byte(format.KeyImport), s.ClaimRev)}
}

// continues reports whether only ordinary writes and fences lie between was and s.
func (s State) continues(was State) bool {
	sameRecords := s.TopologyRev == was.TopologyRev && s.ClaimRev == was.ClaimRev
	return sameRecords && s.fenceRaw != nil && s.Epoch == was.Epoch && s.Revision >= was.Revision && s.Highest >= was.Highest
}
