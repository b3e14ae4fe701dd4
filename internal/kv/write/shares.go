package write

import (
	"bytes"
	"context"
	"hash/maphash"
	"slices"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/metaetcd/metaetcd/internal/fair"
	"github.com/metaetcd/metaetcd/internal/kv/commit"
	"github.com/metaetcd/metaetcd/internal/kv/translate"
)

const (
	// writesPerKey is how many writes of one key may be in a queue: one in flight,
	// and the next.
	writesPerKey = 2
	// A queue has room for queueBatches full batches, or for queueBytes. One flow gets
	// three of them: two in flight, and one that takes its stamps.
	queueBatches = 4
	queueBytes   = 4 << 20
	// rangeTurns is how many range deletes may run on the same members. A range
	// compare takes all turns, because any of the others would fail its guards.
	rangeTurns = 2
)

// shares limits what enters the write queues. A queue is first come, first served,
// and each write of a busy key or with a range takes a round trip of its own. So
// a backlog waits here, where other writes can pass it.
//
// Writes that need different members never share a limit, because one of them may
// be waiting for a member that hangs.
type shares struct {
	seed   maphash.Seed
	keys   *fair.Keyed[writtenKey]
	queues *fair.Keyed[queueOf]
	ranges *fair.Keyed[fair.Members]
}

type writtenKey struct {
	hash    uint64
	members fair.Members
}

type queueOf struct {
	member  int
	members fair.Members
}

func newShares(cfg Config) shares {
	return shares{
		seed:   maphash.MakeSeed(),
		keys:   fair.NewKeyed[writtenKey](writesPerKey, cfg.Limits.Meter("same-key")),
		ranges: fair.NewKeyed[fair.Members](rangeTurns, cfg.Limits.Meter("range-writes")),
		queues: fair.NewKeyed[queueOf](queueBytes, cfg.Limits.Meter("write-queue")),
	}
}

// awaitRangeTurn waits until a transaction with a range may read its state. If it
// would have to wait and changes nothing, it gets its response instead of a turn.
func (w *Writer) awaitRangeTurn(
	ctx context.Context, plan *translate.Plan,
) (turn fair.KeyedShare[fair.Members], _ *pb.TxnResponse, _ error) {
	flow := fair.FlowOf(ctx, fair.MembersOf(w.cfg.Reads.MembersOfPlan(plan)...))
	turns := int64(1)
	if len(plan.Compared) > 0 {
		turns = rangeTurns
	}
	turn, ok := w.shares.ranges.TryAcquire(flow.Members, flow, turns)
	if ok {
		return turn, nil, nil
	}
	resp, writes, err := w.cfg.Reads.EvaluateUnstamped(ctx, plan, false)
	if err != nil || !writes {
		return turn, resp, err
	}
	turn, err = w.shares.ranges.Acquire(ctx, flow.Members, flow, turns)
	return turn, nil, err
}

// submitInTurn calls submit once the operation's keys and its flow have room in
// the queue.
func (t *transaction) submitInTurn(ctx context.Context, op *commit.Op) (commit.Result, error) {
	if t.plan.Exclusive() {
		return t.submit(ctx, op) // It has had to wait for its turn.
	}
	s := &t.writer.shares
	flow := fair.FlowOf(ctx, fair.MembersOf(t.whole.Members...))
	keys := make([]fair.KeyedShare[writtenKey], 0, 1)
	defer func() {
		for i := range keys {
			keys[i].Release()
		}
	}()
	waited := false
	for _, hash := range s.appendWritten(make([]uint64, 0, 1), op) {
		key, err := s.keys.Acquire(ctx, writtenKey{hash, flow.Members}, flow, 1)
		if err != nil {
			return commit.Result{}, err
		}
		keys = append(keys, key)
		waited = waited || key.Waited
	}
	if waited && !t.plan.Blind() && len(op.Missing) == 0 && !t.wouldWrite() {
		return commit.Result{}, errNoWrite // It has lost to an earlier write, and needs no stamp to learn that.
	}
	// With an eighth at most, even the largest write fits beside another flow's backlog.
	size := min(max(op.Size, queueBytes/(queueBatches*t.writer.cfg.MaxTxnOps)), queueBytes/8)
	place, err := s.queues.Acquire(ctx, queueOf{t.member.Index, flow.Members}, flow, int64(size))
	if err != nil {
		return commit.Result{}, err
	}
	defer place.Release()
	return t.submit(ctx, op)
}

// appendWritten appends the hashes of the keys that an operation may write. They
// are sorted, so that no two operations wait for each other.
func (s *shares) appendWritten(hashes []uint64, op *commit.Op) []uint64 {
	for _, key := range op.Keys {
		if !slices.ContainsFunc(op.OnlyCompared, func(compared []byte) bool { return bytes.Equal(compared, key) }) {
			hashes = append(hashes, maphash.Bytes(s.seed, key))
		}
	}
	slices.Sort(hashes)
	return slices.Compact(hashes)
}
