package member

import (
	"context"
	"errors"
	"fmt"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/metaetcd/metaetcd/internal/etcd/request"
	"github.com/metaetcd/metaetcd/internal/etcd/wire"
	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/log/history"
	"github.com/metaetcd/metaetcd/internal/log/mergedlog"
)

// Records holds a member's reserved records at one member revision.
type Records struct {
	mergedlog.MemberState
	// Compacted is the meta cluster's compacted revision. The topology names
	// the member whose record is authoritative.
	Compacted int64
	// Closed is a revision that the last writer had closed on all members.
	Closed int64
	Held   []mergedlog.Lock // set only by ReadRecordsAndLocks
}

// ReadRecords reads the member's records linearizably. It fails if one is
// missing.
func (m *Member) ReadRecords(ctx context.Context) (Records, error) {
	r, _, err := m.readWith(ctx)
	return r, err
}

// ReadRecordsAndLocks is like ReadRecords, but also returns the locks held at
// the same revision.
func (m *Member) ReadRecordsAndLocks(ctx context.Context) (Records, error) {
	key, end := format.SlotRange()
	r, more, err := m.readWith(ctx, request.Range(&pb.RangeRequest{Key: []byte(format.KeyLock)}),
		request.Range(&pb.RangeRequest{Key: key, RangeEnd: end}))
	r.Held = heldLocks(m.Index, more)
	return r, err
}

func (m *Member) readWith(ctx context.Context, more ...*pb.RequestOp) (Records, []*pb.ResponseOp, error) {
	keys := []string{format.KeyFence, format.KeyClock, format.KeyCompacted}
	req := &pb.TxnRequest{}
	for _, k := range keys {
		req.Success = append(req.Success, request.Range(&pb.RangeRequest{Key: []byte(k)}))
	}
	req.Success = append(req.Success, more...)
	resp, err := m.Txn(ctx, req)
	if err != nil {
		return Records{}, nil, err
	}
	values := make([][]byte, len(keys))
	for i := range keys {
		kvs := resp.Responses[i].GetResponseRange().GetKvs()
		if len(kvs) != 1 {
			return Records{}, nil, fmt.Errorf("metaetcd: member %s has lost its record %q", m.Name, keys[i])
		}
		values[i] = kvs[0].Value
	}
	r := Records{Rev: resp.Header.Revision}
	var errs [3]error
	r.Epoch, r.Fence, errs[0] = format.ParsePair(values[0])
	clock, err := format.ParseClock(values[1])
	r.Clock, r.Closed, errs[1] = clock.Highest, clock.Closed, err
	r.Compacted, errs[2] = format.ParseNumber(values[2])
	return r, resp.Responses[len(keys):], errors.Join(errs[:]...)
}

// Raised is the result of Raise: from member revision Rev on, the member's
// fence in Epoch is at least Fence.
type Raised struct {
	Epoch, Fence, Rev int64
	Changed           bool // this request raised the fence
}

// Raise raises the member's fence, so that it rejects every stamp of the epoch
// at or below stamp. If the fence is already that high, or in another epoch,
// Raise returns it unchanged. As with Send, only ctx cancels it, because Close
// waits for outcomes that may need a fence.
func (m *Member) Raise(ctx context.Context, epoch, stamp int64) (Raised, error) {
	fence := []byte(format.KeyFence)
	resp, err := m.Send(ctx, &pb.TxnRequest{
		Compare: []*pb.Compare{
			// every fence of the epoch has this prefix
			request.ValueAbove(fence, format.EpochPrefix(epoch)),
			request.ValueBelow(fence, format.Pair(epoch, stamp)),
		},
		Success: []*pb.RequestOp{request.Put(&pb.PutRequest{Key: fence, Value: format.Pair(epoch, stamp)})},
		Failure: []*pb.RequestOp{request.Range(&pb.RangeRequest{Key: fence})},
	})
	if err != nil {
		return Raised{}, err
	}
	r := Raised{Epoch: epoch, Fence: stamp, Rev: resp.Header.Revision, Changed: resp.Succeeded}
	if !resp.Succeeded {
		kvs := resp.Responses[0].GetResponseRange().GetKvs()
		if len(kvs) != 1 {
			return Raised{}, m.lostFence()
		}
		r.Epoch, r.Fence, err = format.ParsePair(kvs[0].Value)
	}
	return r, err
}

// ReadDecided linearizably reads the decisions of cross-member transactions
// that this member stores.
func (m *Member) ReadDecided(ctx context.Context) (map[format.TxnID]format.Decision, error) {
	key, end := format.TxnRange()
	resp, err := m.Txn(ctx,
		&pb.TxnRequest{Success: []*pb.RequestOp{request.Range(&pb.RangeRequest{Key: key, RangeEnd: end})}})
	if err != nil {
		return nil, err
	}
	out := map[format.TxnID]format.Decision{}
	for _, kv := range resp.Responses[0].GetResponseRange().GetKvs() {
		id, err := format.TxnOf(kv.Key)
		if err != nil {
			return nil, err
		}
		if out[id], err = format.ParseDecision(kv.Value); err != nil {
			return nil, err
		}
	}
	return out, nil
}

// heldLocks returns the slot locks and the member lock found in rs.
func heldLocks(member int, rs []*pb.ResponseOp) []mergedlog.Lock {
	var out []mergedlog.Lock
	for _, r := range rs {
		for _, kv := range r.GetResponseRange().GetKvs() {
			h, held, err := format.ParseHolder(kv.Value)
			if err != nil || !held {
				continue
			}
			slot := mergedlog.WholeMember
			if format.KindOf(kv.Key) == format.KindSlot {
				slot = format.SlotOf(kv.Key)
			}
			out = append(out, mergedlog.Lock{Member: member, Slot: slot, Held: true, Holder: h})
		}
	}
	return out
}

// ReadFence reads the member's fence linearizably. Unlike a redundant Raise, it
// costs no raft proposal.
func (m *Member) ReadFence(ctx context.Context) (Fence, error) {
	ctx, cancel := m.Stopper.WithContext(ctx)
	defer cancel()
	resp, err := m.KV.Range(ctx, &pb.RangeRequest{Key: []byte(format.KeyFence)})
	m.OnRequest(m.Index, "range", err)
	if err != nil {
		return Fence{}, wire.WithMember(m.Name, err)
	}
	if len(resp.Kvs) != 1 {
		return Fence{}, m.lostFence()
	}
	f := Fence{Rev: resp.Header.Revision}
	f.Epoch, f.Fence, err = format.ParsePair(resp.Kvs[0].Value)
	return f, err
}

func (m *Member) lostFence() error {
	return fmt.Errorf("metaetcd: member %s has lost its fence", m.Name)
}

// Fence is a member's fence and epoch at the member revision Rev.
type Fence struct {
	Epoch, Fence, Rev int64
	Raised            bool // this request raised the fence
}

// HighestStamp returns the highest stamp that had reached the member by its
// revision rev, at which the caller has read clock; see history.Highest. If rev
// is compacted, it uses the current revision, whose stamp is at least as high.
func (m *Member) HighestStamp(ctx context.Context, rev int64, clock format.ClockRecord) (int64, error) {
	for {
		stamp, err := m.highest.At(ctx, rev, clock)
		if !errors.As(err, new(*history.MemberCompactedError)) {
			return stamp, err
		}
		resp, err := m.rangeLinearizable(ctx, &pb.RangeRequest{Key: []byte(format.KeyClock)})
		if err != nil {
			return 0, err
		}
		if len(resp.Kvs) == 0 {
			return 0, fmt.Errorf("%w: the member has no clock record", format.ErrMalformed)
		}
		rev = resp.Header.GetRevision()
		if clock, err = format.ParseClock(resp.Kvs[0].Value); err != nil {
			return 0, err
		}
	}
}
