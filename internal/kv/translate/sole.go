package translate

import (
	"sync"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/metaetcd/metaetcd/internal/cluster/request"
	"github.com/metaetcd/metaetcd/internal/format"
)

// Sole says that a process is the only one that writes to a member, as far as it knows. Whoever changes a key, or locks a slot, puts the
// member's manifest. So one compare of that stands for the guards of all keys whose last change was the process's own.
type Sole struct {
	Since int64 // the member's revisions that put the manifest are the process's from here on
	Last  int64 // the last of them
	// Passes tells which slots need no guard; nil: only those of keys that are known.
	Passes *Passes
	// Canary keeps the guards that could be left out. None of them may ever refuse while nobody else writes.
	Canary bool
}

// knows reports whether the state is that of the key as long as nobody else writes.
func (s *Sole) knows(st State) bool { return s != nil && st.Own && st.NativeMod >= s.Since }

// open reports whether the guard of a slot holds for a stamp as long as nobody else writes. Of clocks that the process is about to set, its
// lane has to take care.
func (s *Sole) open(slot int, stamp int64) bool {
	if s == nil || s.Passes == nil {
		return false
	}
	p := s.Passes
	p.mu.Lock()
	defer p.mu.Unlock()
	return stamp > p.high && p.revs[slot] >= s.Since
}

// Passes says when a process's guards of slots have held on a member: then the slot was not locked, and its clock was below the stamp. The zero
// value is ready, and safe for concurrent use.
type Passes struct {
	mu   sync.Mutex
	revs map[int]int64 // by slot, revisions of the member
	high int64         // no stamp that has passed is higher, nor any slot clock that the batches have set
}

// Note takes in the outcomes of a batch that was not refused as a whole, as Decode has them. It must be told of every landing from Sole.Since on,
// before Sole.Last goes past it.
func (p *Passes) Note(b *Batch, outs []Outcome) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.revs == nil {
		p.revs = map[int]int64{}
	}
	_, high := b.bounds()
	p.high = max(p.high, high)
	for i, op := range b.Ops {
		if outs[i].Landed {
			for _, slot := range op.checked {
				p.revs[slot] = outs[i].MemberRev
			}
		}
	}
}

// guard holds while nobody else has written.
func (s *Sole) guard(cs []*pb.Compare) []*pb.Compare {
	if s == nil {
		return cs
	}
	return append(cs, request.ModIs([]byte(format.KeyManifest), s.Last))
}

// Suspects are the spare guards that may have refused an operation, and of which Probe can still tell.
func (g *Guarded) Suspects(out Outcome) (guards []*pb.Compare) {
	if out.Landed || out.Fenced {
		return nil
	}
	for _, guard := range g.spare {
		if out.Together || format.KindOf(guard.Key) == format.KindUser { // what has landed beside it may have set its slots' clocks
			guards = append(guards, guard)
		}
	}
	return guards
}

// Probe builds a request that tries guards, and changes nothing.
func (s *Sole) Probe(guards []*pb.Compare) *pb.TxnRequest {
	return &pb.TxnRequest{Compare: s.guard(nil), Success: []*pb.RequestOp{request.Txn(&pb.TxnRequest{Compare: guards})}}
}

// Refuses reports whether the answer to Probe says that some guard does not hold, though nobody else has written.
func Refuses(resp *pb.TxnResponse) bool {
	return resp.Succeeded && len(resp.Responses) == 1 && !resp.Responses[0].GetResponseTxn().GetSucceeded()
}

// whoseLast reads which revision has put the manifest last, before the batch does.
func whoseLast() *pb.RequestOp {
	return request.Range(&pb.RangeRequest{Key: []byte(format.KeyManifest), KeysOnly: true})
}

// Before is the member's revision that put the manifest last before a batch that has landed and Asks; 0: it was not told.
func (b *Batch) Before(resp *pb.TxnResponse) int64 {
	if i := len(resp.Responses) - frame - asks; b.Asks && resp.Succeeded && i >= 0 {
		if kvs := resp.Responses[i].GetResponseRange().GetKvs(); len(kvs) == 1 {
			return kvs[0].ModRevision
		}
	}
	return 0
}
