package translate

import (
	"bytes"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/metaetcd/metaetcd/internal/record"
)

// Standing is what a landing has shown of its member's own records. Whoever raises `clock` puts the manifest, and epochs do not go back. So a
// batch that demands this landing to be the last one need not ask for these again: a compare costs a member about as much as a put. Fence and
// lock change without a manifest, and are always compared. The zero value knows nothing.
type Standing struct {
	Rev int64 // of the landing

	epoch int64
	clock []byte // the record; nil: it is not known
}

// Standing reads the answer to a batch that was not refused as a whole.
func (b *Batch) Standing(resp *pb.TxnResponse) Standing {
	s := b.known()
	s.Rev, s.epoch = resp.Header.GetRevision(), b.Epoch
	if n := len(resp.Responses); n > 0 {
		if raise := resp.Responses[n-1]; raise.GetResponsePut() != nil || raise.GetResponseTxn().GetSucceeded() {
			s.clock = b.clock()
		}
	}
	return s
}

// known is how the member stands if the batch lands.
func (b *Batch) known() Standing {
	if s := b.Sole; s != nil && !s.Canary && s.Standing.Rev == s.Last && s.Standing.epoch == b.Epoch {
		return s.Standing
	}
	return Standing{}
}

// lean reports whether the batch knows that.
func (b *Batch) lean() bool { return b.known().Rev != 0 }

// guardMember are the compares of the member's own records.
func (b *Batch) guardMember(low int64) []*pb.Compare {
	var cs []*pb.Compare
	if len(b.Ops) == 0 {
		cs = inEpoch(b.Epoch) // no fence and no lock are in the way of stamps that change nothing
	} else {
		cs = guardMember(b.Epoch, low)
	}
	if b.lean() {
		cs = cs[1:] // the first says that the epoch is not a lower one
	}
	return cs
}

// clock is the record that the batch raises `clock` to.
func (b *Batch) clock() []byte {
	_, high := b.bounds()
	return record.ClockRecord{Epoch: b.Epoch, Highest: high, Closed: b.Closed}.Value()
}

// raiseClock raises it.
func (b *Batch) raiseClock() *pb.RequestOp {
	v := b.clock()
	if known := b.known().clock; known != nil && bytes.Compare(known, v) < 0 {
		return putClock(v)
	}
	return raiseClockTo(v)
}

// WhyNot builds the read that has to follow an answer before it is decoded; nil: it needs none. A batch that knows its member's standing is hardly
// ever refused, so it does not say why. The read's Responses go into the answer; without them, it counts as fenced. That the read comes later does no harm:
// where it finds the batch's epoch, the member has been in it since the last landing.
func (b *Batch) WhyNot(resp *pb.TxnResponse) *pb.TxnRequest {
	if resp.Succeeded || !b.lean() {
		return nil
	}
	return &pb.TxnRequest{Success: whyNot()}
}
