package read

import (
	"context"
	"slices"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"golang.org/x/sync/errgroup"

	"github.com/metaetcd/metaetcd/internal/keyspace"
	"github.com/metaetcd/metaetcd/internal/kv/commit"
	"github.com/metaetcd/metaetcd/internal/kv/translate"
	"github.com/metaetcd/metaetcd/internal/log/feed"
)

// ReadTxn answers a transaction that cannot write, from one snapshot of any number of members.
func (r *Reader) ReadTxn(ctx context.Context, plan *translate.Plan) (*pb.TxnResponse, error) {
	resp, _, err := r.AnswerUnstamped(ctx, plan, plan.Serializable())
	return resp, err
}

// AnswerUnstamped evaluates a transaction on a snapshot. If it writes nothing there, that is its answer, at a revision
// at which what was read was current; otherwise writes is true.
func (r *Reader) AnswerUnstamped(ctx context.Context, plan *translate.Plan, serializable bool) (resp *pb.TxnResponse, writes bool, err error) {
	return r.answerUnstamped(ctx, plan, func(f *feed.Feed, ns needs) (int64, error) {
		if serializable {
			return r.serialize(ctx, f, ns)
		}
		return r.linearize(ctx, f, ns)
	})
}

// AnswerRefused is AnswerUnstamped for a transaction whose guard a member has refused at a stamp, which was taken after the call began. It covers
// what was acknowledged before, and the clock need not be asked again. That takes the member's answer: a process that holds the clock may go on
// counting in an epoch that has ended.
func (r *Reader) AnswerRefused(ctx context.Context, plan *translate.Plan, at commit.Stamp) (resp *pb.TxnResponse, writes bool, err error) {
	return r.answerUnstamped(ctx, plan, func(f *feed.Feed, ns needs) (int64, error) {
		if at.Epoch != r.cfg.Clock.Epoch() {
			return r.linearize(ctx, f, ns)
		}
		return r.reach(ctx, f, ns, max(at.Rev, r.cfg.Feeds.Compacted.Load()), at.Epoch) // others may have compacted above it
	})
}

func (r *Reader) answerUnstamped(
	ctx context.Context, plan *translate.Plan, pin func(f *feed.Feed, ns needs) (int64, error),
) (resp *pb.TxnResponse, writes bool, err error) {
	ns := r.needsOfPlan(plan)
	answer := func(leases *leases) error {
		return r.Serve(ctx, func(f *feed.Feed) error {
			at, err := pin(f, ns)
			if err != nil {
				return err
			}
			resp, writes, err = r.answerAt(ctx, f, plan, at, leases)
			return err
		})
	}
	// What writes nothing attaches nothing: mostly the leases, which all members have to do with, need not be asked for.
	if err = answer(nil); err != nil || !writes {
		return resp, writes, err
	}
	// A lease that does not exist now does not exist in any later state.
	dead, err := r.deadLeases(ctx, plan)
	if err == nil {
		err = answer(&leases{dead})
	}
	return resp, writes, err
}

// leases are those of a transaction that were looked at.
type leases struct{ dead []int64 }

func (r *Reader) answerAt(ctx context.Context, f *feed.Feed, plan *translate.Plan, at int64, leases *leases) (*pb.TxnResponse, bool, error) {
	view, err := r.viewAt(ctx, f, plan, at)
	if err != nil {
		return nil, false, err
	}
	run, err := plan.Evaluate(view)
	if err != nil {
		// What comes before it in the transaction is refused first, as in etcd.
		if earlier := r.CheckReads(ctx, f, run); earlier != nil {
			return nil, false, earlier
		}
		return nil, false, err
	}
	if run.WritesBeside(view.emptyRanges, view) {
		if err := r.CheckReads(ctx, f, run); err != nil {
			return nil, false, err
		}
		if leases == nil {
			return nil, true, nil
		}
		if err := attachesTo(run, leases.dead); err != nil {
			return nil, false, err
		}
		return nil, true, r.settleKept(ctx, plan, run)
	}
	results, err := r.rangesAt(ctx, f, run.Steps, at)
	if err != nil {
		return nil, false, err
	}
	resp := plan.Answer(run, at, false, results)
	resp.Header = r.cfg.Feeds.Header()
	resp.Header.Revision = at
	return resp, false, nil
}

// readsAtOnce bounds the reads of one transaction that are under way. Those of single keys share requests.
const readsAtOnce = 16

// rangesAt reads the ranges among a transaction's steps. All revisions that they name are looked at before anything is read, as in etcd.
func (r *Reader) rangesAt(ctx context.Context, f *feed.Feed, steps []translate.Step, at int64) ([]translate.Result, error) {
	revs := make([]int64, len(steps))
	for i, s := range steps {
		if revs[i] = at; s.Range == nil || !r.Names(s.Range) {
			continue
		}
		switch revs[i] = s.Range.Revision; {
		case revs[i] > at:
			return nil, rpctypes.ErrGRPCFutureRev
		case revs[i] < r.cfg.Feeds.Compacted.Load():
			return nil, Asked(rpctypes.ErrGRPCCompacted, true)
		}
	}
	results := make([]translate.Result, len(steps))
	g, gctx := errgroup.WithContext(ctx)
	g.SetLimit(readsAtOnce)
	for i, s := range steps {
		if s.Range == nil {
			continue
		}
		g.Go(func() (err error) {
			results[i].Range, err = r.rangeAt(gctx, f, s.Range, moment{at: revs[i]})
			return Asked(err, r.Names(s.Range))
		})
	}
	return results, g.Wait()
}

// CheckReads validates the revisions that a transaction's reads name, before anything lands.
func (r *Reader) CheckReads(ctx context.Context, f *feed.Feed, run *translate.Run) error {
	for _, s := range run.Steps {
		if s.Range != nil && r.Names(s.Range) {
			ns := r.needsOf(keyspace.RangeOf(s.Range.Key, s.Range.RangeEnd))
			if err := r.checkRevision(ctx, f, ns, s.Range.Revision); err != nil {
				return Asked(err, true)
			}
		}
	}
	return nil
}

// Readable reports whether the revisions that a run's reads name are known to be there. If not, CheckReads has to find out before anything
// lands.
func (r *Reader) Readable(f *feed.Feed, run *translate.Run) bool {
	return !slices.ContainsFunc(run.Steps, func(s translate.Step) bool {
		return s.Range != nil && r.Names(s.Range) && (s.Range.Revision < r.cfg.Feeds.Compacted.Load() ||
			s.Range.Revision > r.needsOf(keyspace.RangeOf(s.Range.Key, s.Range.RangeEnd)).closed(f))
	})
}

// Names reports whether a transaction's read is of a revision of its own. As in etcd, -1 is the present while nothing was ever
// compacted; afterwards it is compacted, as lower ones always are. A read that is no part of a transaction takes every negative
// revision for the present.
func (r *Reader) Names(req *pb.RangeRequest) bool {
	return req.Revision != 0 && (req.Revision != -1 || r.cfg.Feeds.Compacted.Load() > 0)
}

// snapView is what a plan needs of a snapshot.
type snapView struct {
	keys        map[string]*mvccpb.KeyValue
	ranges      map[string][]*mvccpb.KeyValue
	emptyRanges map[string]bool // deleted ranges that hold nothing
}

// Get implements translate.View.
func (v *snapView) Get(key []byte) *mvccpb.KeyValue { return v.keys[string(key)] }

// Range implements translate.View.
func (v *snapView) Range(r translate.Range) []*mvccpb.KeyValue { return v.ranges[r.String()] }

// viewAt reads what the plan compares or writes at a closed revision.
func (r *Reader) viewAt(ctx context.Context, f *feed.Feed, plan *translate.Plan, at int64) (*snapView, error) {
	type ask struct {
		req   *pb.RangeRequest
		needs detail
		resp  *pb.RangeResponse
	}
	var asks []ask
	for _, k := range plan.Keys {
		asks = append(asks, ask{req: &pb.RangeRequest{Key: k}, needs: needed(plan.NeedValue)})
	}
	for _, span := range plan.Compared {
		asks = append(asks, ask{req: &pb.RangeRequest{Key: span.Key, RangeEnd: span.End}, needs: needed(plan.ComparesValues(span))})
	}
	for _, span := range plan.Deleted {
		asks = append(asks, ask{req: &pb.RangeRequest{Key: span.Key, RangeEnd: span.End, CountOnly: true}})
	}
	g, gctx := errgroup.WithContext(ctx)
	g.SetLimit(readsAtOnce)
	for i := range asks {
		g.Go(func() (err error) {
			shown := detailKeys
			if asks[i].needs == detailValues {
				shown = detailValues
			}
			asks[i].resp, err = r.pairsAt(gctx, f, asks[i].req, moment{at: at}, shown, asks[i].needs)
			return err
		})
	}
	if err := g.Wait(); err != nil {
		return nil, err
	}
	v := &snapView{keys: map[string]*mvccpb.KeyValue{}, ranges: map[string][]*mvccpb.KeyValue{}, emptyRanges: map[string]bool{}}
	for i, k := range plan.Keys {
		if kvs := asks[i].resp.Kvs; len(kvs) == 1 {
			v.keys[string(k)] = kvs[0]
		}
	}
	for i, span := range plan.Compared {
		v.ranges[span.String()] = asks[len(plan.Keys)+i].resp.Kvs
	}
	for i, span := range plan.Deleted {
		v.emptyRanges[span.String()] = asks[len(plan.Keys)+len(plan.Compared)+i].resp.Count == 0
	}
	return v, nil
}

// needed is what is read of pairs that are compared.
func needed(values bool) detail {
	if values {
		return detailValues
	}
	return detailHeaders
}

// deadLeases returns those of a plan's leases that do not exist.
func (r *Reader) deadLeases(ctx context.Context, plan *translate.Plan) ([]int64, error) {
	if len(plan.Leases) == 0 {
		return nil, nil
	}
	return r.cfg.Leases.Dead(ctx, plan.Leases, plan.Members)
}

// attachesTo is etcd's error of a run that attaches a key to one of the leases, which do not exist.
func attachesTo(run *translate.Run, dead []int64) error {
	if run.AttachesTo(dead) {
		return rpctypes.ErrGRPCLeaseNotFound
	}
	return nil
}

// settleKept makes sure of the leases that a run's keys keep: those that live have records on its members, and those that have ended have
// lost their keys.
func (r *Reader) settleKept(ctx context.Context, plan *translate.Plan, run *translate.Run) error {
	if len(run.Kept) == 0 {
		return nil
	}
	_, err := r.cfg.Leases.Dead(ctx, run.Kept, plan.Members)
	return err
}
