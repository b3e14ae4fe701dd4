package write

import (
	"bytes"
	"context"
	"slices"
	"sync"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/metaetcd/metaetcd/internal/cluster/member"
	"github.com/metaetcd/metaetcd/internal/etcd/wire"
	"github.com/metaetcd/metaetcd/internal/kv/translate"
)

const (
	// maxGrowth is how much longer an update within the reserve may make a value. That is
	// enough for a deletion timestamp. Larger updates would fill the reserve with live
	// data, which no compaction frees.
	maxGrowth = 1 << 10
	// smallValue is the longest value of a small update.
	smallValue = 64
	// putOverhead estimates what a put takes besides its value and two copies of its key.
	putOverhead = 256
	// compactionKey is what kube-apiserver puts before each compaction, and creates before
	// the first. A proxy may have given it a prefix.
	compactionKey = "compact_rev_key"
)

// charges has a function for each member whose credit a transaction has taken. They
// end those charges.
type charges []func()

func (cs charges) end() {
	for _, end := range cs {
		end()
	}
}

// admit fails with etcd's ErrNoSpace if a member's reserve has no room for a put of the
// transaction. As on a full etcd, puts count on every branch. The caller must end the
// charges once the transaction has ended.
func (w *Writer) admit(ctx context.Context, plan *translate.Plan) (charges, error) {
	var taken charges
	for _, i := range plan.Members { // They are sorted, so no two transactions wait for each other's credit.
		m := w.cfg.Members[i]
		if m.Reserve == nil {
			continue
		}
		puts := w.appendPuts(nil, plan.Req, i)
		if len(puts) == 0 {
			continue
		}
		size, err := w.admitOn(ctx, m, puts)
		if err != nil {
			taken.end()
			return nil, err
		}
		taken = append(taken, w.holdCharge(plan, m, size))
	}
	return taken, nil
}

// holdCharge returns the function that ends a charge. If the transaction needs other
// members too, the charge also ends after a timeout. One of those may be unavailable,
// which must not stop all puts on this one.
func (w *Writer) holdCharge(plan *translate.Plan, m *member.Member, size int64) (end func()) {
	endOnce := sync.OnceFunc(func() { m.Reserve.End(size) })
	isOther := func(i int) bool { return i != m.Index }
	if !slices.ContainsFunc(w.cfg.Reads.MembersOfPlan(plan), isOther) {
		return endOnce
	}
	overdue := time.AfterFunc(w.cfg.Timeout, endOnce)
	return func() {
		overdue.Stop()
		endOnce()
	}
}

// appendPuts appends the puts of a transaction that are subject to a member's reserve.
func (w *Writer) appendPuts(puts []*pb.PutRequest, txn *pb.TxnRequest, on int) []*pb.PutRequest {
	for _, branch := range [][]*pb.RequestOp{txn.GetSuccess(), txn.GetFailure()} {
		for _, op := range branch {
			if put := op.GetRequestPut(); put != nil && w.cfg.Ring.MemberOf(put.Key) == on && !precedesCompaction(put) {
				puts = append(puts, put)
			}
			puts = w.appendPuts(puts, op.GetRequestTxn(), on)
		}
	}
	return puts
}

func precedesCompaction(put *pb.PutRequest) bool {
	return bytes.HasSuffix(put.Key, []byte(compactionKey)) && len(put.Value) <= smallValue && !put.IgnoreValue
}

// admitOn charges a member's reserve for puts, and returns the size. Puts that it refuses
// take no credit, so a runaway writer does not hold up those that clean up.
func (w *Writer) admitOn(ctx context.Context, m *member.Member, puts []*pb.PutRequest) (size int64, err error) {
	for charged := false; !charged; {
		level, _ := m.Reserve.Level()
		if size, err = w.checkPuts(ctx, m, puts, level); err != nil {
			return 0, err
		}
		if charged, err = m.Reserve.Charge(ctx, size, level); err != nil {
			return 0, err
		}
	}
	return size, nil
}

// checkPuts returns the space that puts take, or ErrNoSpace if the level refuses one.
// It reads their keys only if the result depends on them.
func (w *Writer) checkPuts(
	ctx context.Context, m *member.Member, puts []*pb.PutRequest, level member.SpaceLevel,
) (size int64, err error) {
	if level == member.SpaceForDeletes {
		return 0, wire.WithMember(m.Name, rpctypes.ErrGRPCNoSpace)
	}
	old := make([]*mvccpb.KeyValue, len(puts))
	if level != member.SpaceAvailable || slices.ContainsFunc(puts, (*pb.PutRequest).GetIgnoreValue) {
		if old, err = w.readOverwritten(ctx, m, puts); err != nil {
			return 0, err
		}
	}
	for i, put := range puts {
		length := len(put.Value)
		if put.IgnoreValue { // The member stores another copy.
			length = len(old[i].GetValue())
		}
		if !allowedAt(level, old[i], length) {
			return 0, wire.WithMember(m.Name, rpctypes.ErrGRPCNoSpace)
		}
		size += int64(2*len(put.Key) + length + putOverhead)
	}
	return size, nil
}

// allowedAt reports whether a level lets a value of some length replace old, which is
// nil for a new key.
func allowedAt(level member.SpaceLevel, old *mvccpb.KeyValue, length int) bool {
	switch level {
	case member.SpaceAvailable:
		return true
	case member.SpaceForUpdates:
		return old != nil && length <= len(old.Value)+maxGrowth
	case member.SpaceForSmallUpdates:
		return old != nil && (length <= smallValue || length < len(old.Value)) // Removing a finalizer shortens it.
	}
	return false
}

// readOverwritten returns the current pair, or nil, for the key of each put.
func (w *Writer) readOverwritten(ctx context.Context, m *member.Member, puts []*pb.PutRequest) (old []*mvccpb.KeyValue, err error) {
	for some := range slices.Chunk(puts, w.cfg.MaxTxnOps) {
		keys := make([][]byte, len(some))
		for i, put := range some {
			keys[i] = put.Key
		}
		read, err := member.RetryRead(ctx, w.cfg.Stopper, func() (*member.Reading, error) { return m.ReadKeys(ctx, keys, true) })
		if err != nil {
			return nil, err
		}
		for _, state := range read.States {
			old = append(old, state.KV)
		}
	}
	return old, nil
}
