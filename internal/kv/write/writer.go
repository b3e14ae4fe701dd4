package write

import (
	"context"
	"errors"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"go.uber.org/zap"

	"github.com/metaetcd/metaetcd/internal/cluster/member"
	"github.com/metaetcd/metaetcd/internal/cluster/request"
	"github.com/metaetcd/metaetcd/internal/keyspace"
	"github.com/metaetcd/metaetcd/internal/kv/commit"
	"github.com/metaetcd/metaetcd/internal/kv/crosstxn"
	"github.com/metaetcd/metaetcd/internal/kv/read"
	"github.com/metaetcd/metaetcd/internal/kv/translate"
	"github.com/metaetcd/metaetcd/internal/lease"
	"github.com/metaetcd/metaetcd/internal/log/feed"
	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// Config is what writes need. It does not change.
type Config struct {
	Life    *syncutil.Stopper
	Feeds   *feed.Current
	Reads   *read.Reader
	Cross   *crosstxn.Runner
	Members []*member.Member
	Ring    *keyspace.Ring
	Commit  *commit.Pipeline
	Cache   *member.StateCache
	Leases  *lease.Lessor

	MaxTxnOps    int           // the members' --max-txn-ops
	Timeout      time.Duration // of a read of keys' states
	Logger       *zap.Logger
	OnReapedKeys func(n int64) // how many keys of ended leases were deleted; concurrent
}

// Writer brings the transactions of one process to their members. Safe for concurrent use.
type Writer struct {
	cfg     Config
	rivals  rivals
	novelty novelty
}

// New returns a writer. It starts nothing.
func New(cfg Config) *Writer {
	return &Writer{cfg: cfg, rivals: rivals{slots: map[int]int{}}, novelty: newNovelty()}
}

// maxLosses is how often a transaction of one member may meet others before it takes locks.
const maxLosses = 3

// Do runs a validated transaction; a delete is one of a single operation. What changes nothing is answered
// from a snapshot and takes no stamp, because etcd's revision would not move either. Errors are etcd's; commit.ErrUnknown says that
// the transaction may have landed.
func (w *Writer) Do(ctx context.Context, req *pb.TxnRequest) (*pb.TxnResponse, error) {
	t := &transaction{writer: w, plan: translate.NewPlan(req, w.cfg.Ring)}
	return t.do(ctx, func(r commit.Result) (*pb.TxnResponse, error) { return t.answer(ctx, r) })
}

// Put is Do for a validated put.
func (w *Writer) Put(ctx context.Context, req *pb.PutRequest) (*pb.PutResponse, error) {
	t := &transaction{writer: w, plan: translate.NewPlan(request.Only(request.Put(req)), w.cfg.Ring)}
	put := &pb.PutResponse{}
	resp, err := t.do(ctx, func(r commit.Result) (*pb.TxnResponse, error) {
		if req.PrevKv {
			return t.answer(ctx, r)
		}
		put.Header = w.cfg.Feeds.TellHeader(r.Stamp) // there is no more to say
		return nil, nil
	})
	if err != nil {
		return nil, err
	}
	if resp != nil {
		put.Header, put.PrevKv = resp.Header, resp.Responses[0].GetResponsePut().PrevKv
	}
	return put, nil
}

// answerFunc answers a transaction that has landed by its member's lane.
type answerFunc func(r commit.Result) (*pb.TxnResponse, error)

// do takes the transaction the way that suits it.
func (t *transaction) do(ctx context.Context, answer answerFunc) (*pb.TxnResponse, error) {
	w, plan := t.writer, t.plan
	if !plan.Writes || len(plan.Members) == 0 {
		return w.cfg.Reads.ReadTxn(ctx, plan)
	}
	if len(plan.Members) > 1 {
		return w.cfg.Cross.Run(ctx, plan)
	}
	t.member = w.cfg.Members[plan.Members[0]]
	for t.losses < maxLosses {
		free, err := w.cfg.Feeds.AwaitUnlocked(ctx, w.cfg.Ring, t.member.Index, plan.Exclusive(), plan.Keys...)
		if err != nil {
			return nil, err
		}
		if !free && plan.Exclusive() {
			break // there may never be a moment without locks, unless it claims the member
		}
		resp, done, err := t.attempt(ctx, answer)
		if errors.Is(err, rpctypes.ErrGRPCTooManyOps) || errors.Is(err, translate.ErrRounds) || commit.TooLarge(err) && plan.LongKeys() {
			break
		}
		if done || err != nil {
			return resp, err
		}
		if ctx.Err() != nil {
			return nil, ctx.Err()
		}
	}
	return w.cfg.Cross.Run(ctx, plan)
}
