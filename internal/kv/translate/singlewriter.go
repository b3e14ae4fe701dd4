package translate

import (
	"sync"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/metaetcd/metaetcd/internal/etcd/request"
	"github.com/metaetcd/metaetcd/internal/format"
)

// SingleWriter records that, as far as this process knows, no other process writes to a member.
// Every request that changes a key or locks a slot also puts the member's manifest. So one
// compare, which requires that the manifest's last put came from this process, replaces the
// guards of all keys that this process changed last.
type SingleWriter struct {
	Since int64 // Since is the member revision from which only this process has put the manifest.
	Last  int64 // Last is the member revision of this process's latest put of the manifest.
	// CheckedSlots lists the slots that need no guard. If it is nil, only the
	// slots of keys that pass canSkipGuard go unguarded.
	CheckedSlots *CheckedSlots
	// Canary makes a batch send the guards that it could skip, to check that they are redundant. If
	// one of them fails although no other process has written, that is a bug.
	Canary bool
}

// canSkipGuard reports whether st, a key's state, comes from a put that this process made at or
// after s.Since. If so, the key needs no pin, because st is current for as long as no other
// process has put the manifest.
func (s *SingleWriter) canSkipGuard(st State) bool {
	return s != nil && st.Own && st.MemberMod >= s.Since
}

// canSkipSlotGuard reports whether the guard that a slot's clock is below stamp is certain to
// hold unless another process has written. It considers only batches that have been recorded, so
// the write queue in package commit must account for the slot clocks that this process is about
// to set.
func (s *SingleWriter) canSkipSlotGuard(slot int, stamp int64) bool {
	if s == nil || s.CheckedSlots == nil {
		return false
	}
	p := s.CheckedSlots
	p.mu.Lock()
	defer p.mu.Unlock()
	return stamp > p.high && p.revs[slot] >= s.Since
}

// CheckedSlots records when this process's slot guards last held on a member,
// which proves that the slot was unlocked and its clock below the stamp. The
// zero value is ready to use. It is safe for concurrent use.
type CheckedSlots struct {
	mu   sync.Mutex
	revs map[int]int64 // revs holds, by slot, the member revision at which the slot's guard last held.
	high int64         // high is an upper bound of the recorded stamps, and of the slot clocks that they set.
}

// Record adds the decoded outcomes of a batch that was not rejected as a whole.
// Call it for every batch that commits from SingleWriter.Since on, before
// advancing SingleWriter.Last past that batch.
func (p *CheckedSlots) Record(b *Batch, outs []Outcome) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.revs == nil {
		p.revs = map[int]int64{}
	}
	_, high := b.bounds()
	p.high = max(p.high, high)
	for i, op := range b.Ops {
		if outs[i].Committed {
			for _, slot := range op.checked {
				p.revs[slot] = outs[i].MemberRev
			}
		}
	}
}

// guard appends the compare that holds while no other process has written.
func (s *SingleWriter) guard(cs []*pb.Compare) []*pb.Compare {
	if s == nil {
		return cs
	}
	return append(cs, request.ModIs([]byte(format.KeyManifest), s.Last))
}

// Suspects returns the guards that were sent only because SingleWriter.Canary is set, and that
// may have caused the rejection in out. The caller tests them with Probe. Suspects leaves out
// guards whose result may have changed since the rejection.
func (g *Guarded) Suspects(out Outcome) (guards []*pb.Compare) {
	if out.Committed || out.Fenced {
		return nil
	}
	for _, guard := range g.redundant {
		if out.WithBatch || format.KindOf(guard.Key) == format.KindUser {
			// In a nested batch, only the guards of user keys are suspects. Other operations of
			// the batch may have set the slot clocks after this operation was rejected.
			guards = append(guards, guard)
		}
	}
	return guards
}

// Probe builds a read-only request that checks that no other process has written to the member,
// and then tests whether the guards hold. Pass the response to ProbeFailed.
func (s *SingleWriter) Probe(guards []*pb.Compare) *pb.TxnRequest {
	return &pb.TxnRequest{Compare: s.guard(nil), Success: []*pb.RequestOp{request.Txn(&pb.TxnRequest{Compare: guards})}}
}

// ProbeFailed reports whether the response to Probe shows that a guard fails
// although no other process has written.
func ProbeFailed(resp *pb.TxnResponse) bool {
	return resp.Succeeded && len(resp.Responses) == 1 && !resp.Responses[0].GetResponseTxn().GetSucceeded()
}

// readManifest reads the member revision at which the manifest was last put.
func readManifest() *pb.RequestOp {
	return request.Range(&pb.RangeRequest{Key: []byte(format.KeyManifest), KeysOnly: true})
}

// PrevManifestRev returns the member revision of the last manifest before a
// committed batch that has ReadsManifest set. It returns 0 if the response does
// not say.
func (b *Batch) PrevManifestRev(resp *pb.TxnResponse) int64 {
	if i := len(resp.Responses) - trailerOps - manifestReads; b.ReadsManifest && resp.Succeeded && i >= 0 {
		if kvs := resp.Responses[i].GetResponseRange().GetKvs(); len(kvs) == 1 {
			return kvs[0].ModRevision
		}
	}
	return 0
}
