package write

import (
	"bytes"
	"context"
	"slices"
	"sync"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"

	"github.com/metaetcd/metaetcd/internal/cluster/member"
	"github.com/metaetcd/metaetcd/internal/etcd/request"
	"github.com/metaetcd/metaetcd/internal/etcd/wire"
	"github.com/metaetcd/metaetcd/internal/keyspace"
	"github.com/metaetcd/metaetcd/internal/kv/translate"
)

const (
	// maxGrowth is how much longer an update within the reserve may make a value. The
	// limit leaves room to add a deletion timestamp. Larger updates would fill the
	// reserve with live data, which no compaction frees.
	maxGrowth = 1 << 10
	// smallValue is the longest value of a small update.
	smallValue = 64
	// putOverhead estimates what a put takes besides its value and two copies of its key.
	putOverhead = 256
)

// spaceNeed is what a transaction needs of one member's reserve.
type spaceNeed struct {
	member *member.Member
	// puts holds the transaction's puts on the member. It is empty if the member only stores a
	// proof or a lock.
	puts []*pb.PutRequest

	level member.SpaceLevel // level is the member's space level when the need was last checked.
	size  int64
}

// checkSpace fails with etcd's ErrNoSpace if a member's reserve has no room for the
// transaction. As on a full etcd, the puts of every branch count. A transaction that is
// refused here takes no place in the write queue and no credit, so a runaway writer does not
// delay the clients that clean up.
func (t *transaction) checkSpace(ctx context.Context) error {
	w := t.writer
	for _, i := range t.whole.Members {
		m := w.cfg.Members[i]
		if m.Reserve == nil {
			continue
		}
		need, needed := w.spaceNeedOn(m, t.whole.Req)
		if !needed {
			continue
		}
		if err := w.checkNeed(ctx, &need); err != nil {
			return err
		}
		t.space = append(t.space, need)
	}
	return nil
}

// spaceNeedOn returns what a transaction needs of the reserve of m, which is one of its
// members. needed is true if the transaction puts a key on m. It is also true if the
// transaction puts a key on another member, because that leaves a proof or a lock on m, unless
// the transaction also deletes keys on m.
func (w *Writer) spaceNeedOn(m *member.Member, txn *pb.TxnRequest) (need spaceNeed, needed bool) {
	need.member = m
	var putsElsewhere, deletesHere bool
	for op := range request.AllOps(txn) {
		put, del := op.GetRequestPut(), op.GetRequestDeleteRange()
		switch {
		case del != nil:
			deletesHere = deletesHere || len(del.RangeEnd) > 0 || w.cfg.Ring.MemberOf(del.Key) == m.Index
		case put == nil, precedesCompaction(put):
		case w.cfg.Ring.MemberOf(put.Key) == m.Index:
			need.puts = append(need.puts, put)
		default:
			putsElsewhere = true
		}
	}
	return need, len(need.puts) > 0 || (putsElsewhere && !deletesHere)
}

// charges holds one function for each member whose credit a transaction has taken. Each
// function ends the charge on its member; see holdCharge.
type charges []func()

func (cs charges) end() {
	for _, end := range cs {
		end()
	}
}

// takeCredit waits for the credit that one attempt needs. It must be called after the
// attempt's other waits. Otherwise the transactions that are stuck in those waits would hold
// all the credit. The caller must end the charges when the attempt ends.
func (t *transaction) takeCredit(ctx context.Context) (charges, error) {
	var taken charges
	// t.space is sorted by member, so all transactions take credit in the same order and cannot deadlock.
	for i := range t.space {
		need := &t.space[i]
		if err := t.charge(ctx, need); err != nil {
			taken.end()
			return nil, err
		}
		taken = append(taken, t.writer.holdCharge(t.whole, need.member, need.size))
	}
	return taken, nil
}

// charge takes credit for a need. Whenever the member's space level has risen since the need
// was checked, charge first checks that the puts are still allowed.
func (t *transaction) charge(ctx context.Context, need *spaceNeed) error {
	flow := t.flow(ctx)
	for {
		charged, err := need.member.Reserve.Charge(ctx, flow, need.size, need.level)
		if charged || err != nil {
			return err
		}
		if err := t.writer.checkNeed(ctx, need); err != nil {
			return err
		}
	}
}

// holdCharge returns the function that ends a charge on m. If the transaction involves other
// members too, the charge also ends after a timeout, so that an outage of another member does
// not stop all puts on m.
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

func precedesCompaction(put *pb.PutRequest) bool {
	// Match only the suffix, because a proxy may have added a prefix to the key.
	hasName := bytes.HasSuffix(put.Key, []byte(keyspace.APIServerCompactionKey))
	return hasName && len(put.Value) <= smallValue && !put.IgnoreValue
}

// checkNeed fails with ErrNoSpace if the member's current space level forbids the need's puts.
// It updates the need's level and size.
func (w *Writer) checkNeed(ctx context.Context, need *spaceNeed) error {
	need.level, _ = need.member.Reserve.Level()
	size, err := w.checkPuts(ctx, need.member, need.puts, need.level)
	need.size = max(size, putOverhead)
	return err
}

// checkPuts returns the space that puts take, or ErrNoSpace if the level refuses one.
// It reads their keys only if the result depends on them.
func (w *Writer) checkPuts(
	ctx context.Context, m *member.Member, puts []*pb.PutRequest, level member.SpaceLevel,
) (size int64, err error) {
	if level == member.SpaceForDeletes {
		return 0, wire.WithMember(m.Name, wire.ErrInReserve)
	}
	old := make([]*mvccpb.KeyValue, len(puts))
	if level != member.SpaceAvailable || slices.ContainsFunc(puts, (*pb.PutRequest).GetIgnoreValue) {
		if old, err = w.readOverwritten(ctx, m, puts); err != nil {
			return 0, err
		}
	}
	for i, put := range puts {
		length := len(put.Value)
		if put.IgnoreValue { // A put with IgnoreValue makes the member store another copy of the old value.
			length = len(old[i].GetValue())
		}
		if !allowedAt(level, old[i], length) {
			return 0, wire.WithMember(m.Name, wire.ErrInReserve)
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
		// Also allow any update that shortens the value, such as the removal of a finalizer.
		return old != nil && (length <= smallValue || length < len(old.Value))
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
