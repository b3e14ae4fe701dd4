package upgrade

import (
	"context"
	"fmt"
	"math"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/proto"

	"github.com/metaetcd/metaetcd/internal/etcd/request"
	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/keyspace"
)

const (
	// maxStepWrites leaves room in a step for the manifest, clock and fence.
	maxStepWrites = maxStepOps - 3
	// maxStepBytes keeps a step far below etcd's default request limit. A single
	// larger write gets a step of its own.
	maxStepBytes = 128 << 10
)

// step is one write to a member.
type step struct {
	compact bool // compact the member at the previous step first
	ops     []*pb.RequestOp
}

// batch holds writes that fit in one member revision.
type batch struct {
	ops   []*pb.RequestOp
	keys  map[string]bool
	bytes int
}

// fits reports whether more writes can share the revision. etcd rejects or
// mishandles a transaction that writes a key twice.
func (b *batch) fits(ops ...*pb.RequestOp) bool {
	size := b.bytes
	for _, op := range ops {
		size += proto.Size(op)
		if b.keys[keyOf(op)] {
			return false
		}
	}
	return len(b.ops) == 0 || len(b.ops)+len(ops) <= maxStepWrites && size <= maxStepBytes
}

func (b *batch) add(ops ...*pb.RequestOp) {
	if b.keys == nil {
		b.keys = map[string]bool{}
	}
	for _, op := range ops {
		b.ops, b.keys[keyOf(op)], b.bytes = append(b.ops, op), true, b.bytes+proto.Size(op)
	}
}

func keyOf(op *pb.RequestOp) string {
	if p := op.GetRequestPut(); p != nil {
		return string(p.Key)
	}
	return string(op.GetRequestDeleteRange().GetKey())
}

// part holds the writes of one stamp that go into one member revision.
type part struct {
	batch
	member int
	names  []format.Name
}

// planner packs the writes of one member into steps. It keeps the first error
// and ignores further steps.
type planner struct {
	out   *spoolWriter
	index int
	epoch int64
	steps int64
	err   error

	pending batch
	entries []format.Mark // of the pending writes
	closed  int64         // the member has no further write at or below it
}

// plan writes the steps of all members into the spool.
//
// Each member is rewound to the base, the revision before the compacted one,
// and compacted there. Its later events follow in stamp order, in a new epoch.
// Each revision raises the fence to its highest stamp. Readers of history rely
// on the fence or a slot's clock to bound a delete, so the slots can stay at 0.
func plan(ctx context.Context, s *spool, places *keyspace.Ring, sources []source) error {
	compacted := sources[0].compacted
	epoch, highest, base := int64(0), int64(0), max(compacted-1, 1)
	for _, src := range sources {
		epoch, highest = max(epoch, src.epoch+1), max(highest, src.highest)
		if src.floor > base { // the member was compacted directly, beyond the meta cluster
			base, compacted = src.floor, src.floor+1
		}
	}
	out := s.writer()
	planners := make([]*planner, len(sources))
	for i, src := range sources {
		planners[i] = &planner{out: out, index: i, epoch: epoch}
		planners[i].rewind(src, places.SlotsOf(i))
	}
	if compacted != sources[0].compacted {
		planners[0].write(request.Set(format.KeyCompacted, format.Number(compacted)))
	}
	err := s.eachStamp(ctx, 0, base, func(events []event) error {
		for _, e := range events {
			planners[e.member].write(e.op())
		}
		return nil
	})
	if err != nil {
		return err
	}
	for _, p := range planners {
		p.endBase(base)
	}
	err = s.eachStamp(ctx, base+1, math.MaxInt64, func(events []event) error {
		return planStamp(planners, places, events)
	})
	if err != nil {
		return err
	}
	s.Steps = nil
	for _, p := range planners {
		p.flush()
		p.emit(step{ops: []*pb.RequestOp{p.fence(max(highest, compacted))}})
		if p.err != nil {
			return p.err
		}
		s.Steps = append(s.Steps, p.steps)
	}
	return out.flush()
}

// planStamp plans the events of one stamp, which are sorted by member. If they
// need several revisions, they become the parts of one transaction, which
// readers join in the order of its operations.
func planStamp(planners []*planner, places *keyspace.Ring, events []event) error {
	stamp, parts := events[0].stamp, split(events)
	if len(parts) > math.MaxUint16 {
		return fmt.Errorf("revision %d changes too many keys (%d): compact the members beyond it", stamp, len(events))
	}
	var shares []format.PartCount
	for i, p := range parts {
		if i == 0 || parts[i-1].member != p.member {
			shares = append(shares, format.PartCount{Member: places.Number(p.member)})
		}
		shares[len(shares)-1].Parts++
	}
	for i, p := range parts {
		entry := format.Mark{Stamp: stamp, Kind: format.MarkCommitted, Names: format.FitNames(p.names, places.Slot)}
		if len(parts) > 1 {
			entry.Kind, entry.Part = format.MarkPart, format.Part{Index: i, Counts: shares}
		}
		last := i == len(parts)-1 || parts[i+1].member != p.member
		planners[p.member].replay(entry, p.ops, last)
	}
	return nil
}

// split cuts the events of one stamp into parts.
func split(events []event) (parts []*part) {
	var p *part
	for _, e := range events {
		op := e.op()
		if p == nil || p.member != e.member || !p.fits(op) {
			p = &part{member: e.member}
			parts = append(parts, p)
		}
		name := format.Name{Touch: format.TouchPut, Op: e.order, Key: e.key}
		if e.deletes() {
			name.Touch = format.TouchDelete
		}
		p.add(op)
		p.names = append(p.names, name)
	}
	return parts
}

// rewind frees the space of the old history, converts the reserved records and
// deletes the keys that will be written again.
func (p *planner) rewind(src source, slots []int) {
	p.emit(step{compact: true, ops: []*pb.RequestOp{
		deletePrefix(oldMarkPrefix), deletePrefix(oldTxnPrefix), deletePrefix(oldHeldPrefix), deletePrefix(oldAttachedPrefix),
		deleteKey([]byte(oldKeyClock)), request.Set(format.KeyLock, nil),
	}})
	for _, slot := range slots {
		p.write(request.Set(format.SlotKey(slot), format.Number(0)))
	}
	for _, entry := range src.attached {
		p.write(request.Set(entry, nil))
	}
	for _, key := range src.changed {
		p.write(deleteKey([]byte(key)))
	}
}

// endBase gives the rewound member its clock and drops everything before.
func (p *planner) endBase(base int64) {
	var entries []format.Mark
	if base > 1 { // a new member's clock is at 1 without a manifest
		entries = format.MarksOf(format.MarkAbandoned, base)
	}
	p.flush()
	p.closed = base
	p.emit(step{ops: p.records(base, entries)})
	p.emit(step{compact: true})
}

// write plans a write that history does not show.
func (p *planner) write(op *pb.RequestOp) {
	if !p.pending.fits(op) {
		p.flush()
	}
	p.pending.add(op)
}

// replay plans one part of a stamp; last says that the member has no other.
func (p *planner) replay(entry format.Mark, ops []*pb.RequestOp, last bool) {
	if !p.pending.fits(ops...) {
		p.flush()
	}
	p.pending.add(ops...)
	p.entries = append(p.entries, entry)
	p.closed = entry.Stamp
	if !last {
		p.closed--
		p.flush() // a revision names a stamp only once
	}
}

func (p *planner) flush() {
	ops := p.pending.ops
	if len(p.entries) > 0 {
		ops = append(ops, p.records(format.HighestStamp(p.entries), p.entries)...)
	}
	if len(ops) > 0 {
		p.emit(step{ops: ops})
	}
	p.pending, p.entries = batch{}, nil
}

// records are the reserved records of a revision with the given highest stamp.
func (p *planner) records(highest int64, entries []format.Mark) []*pb.RequestOp {
	clock := format.ClockRecord{Epoch: p.epoch, Highest: highest, Closed: p.closed}
	return []*pb.RequestOp{
		request.Set(format.KeyManifest, format.EncodeManifest(entries...)),
		request.Set(format.KeyClock, clock.Value()),
		p.fence(highest),
	}
}

func (p *planner) fence(stamp int64) *pb.RequestOp {
	return request.Set(format.KeyFence, format.Pair(p.epoch, stamp))
}

func (p *planner) emit(s step) {
	if p.err == nil {
		p.steps++
		p.err = p.out.addStep(p.index, p.steps, s)
	}
}
