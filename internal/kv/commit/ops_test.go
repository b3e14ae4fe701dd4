package commit_test

import (
	"context"
	"errors"
	"slices"
	"testing/synctest"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"

	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/kv/commit"
	"github.com/metaetcd/metaetcd/internal/kv/translate"
	"github.com/metaetcd/metaetcd/internal/testutil/kvtest"
)

var ctx = context.Background()

// withCompare adds a compare on another key that always succeeds.
func withCompare(key string, req *pb.TxnRequest) *pb.TxnRequest {
	c := &pb.Compare{Key: []byte(key), Target: pb.Compare_MOD, Result: pb.Compare_GREATER, TargetUnion: &pb.Compare_ModRevision{ModRevision: -1}}
	req.Compare = append(req.Compare, c)
	return req
}

// view reads a member's current state, except for keys whose last write the
// process remembers as its own.
type view struct {
	m   *member
	p   *process // may be nil
	rev int64
}

func (v *view) state(key []byte) translate.State {
	if s, ok := v.p.ownState(key); ok {
		return s
	}
	return v.read(key)
}

func (v *view) read(key []byte) translate.State {
	resp, err := v.m.kv.Range(context.Background(), &pb.RangeRequest{Key: key})
	require.NoError(v.m.c.t, err)
	v.rev = resp.Header.Revision
	s, err := translate.StateOf(resp)
	require.NoError(v.m.c.t, err)
	return s
}

func (v *view) Get(key []byte) *mvccpb.KeyValue { return v.state(key).KV }

func (v *view) Range(r translate.Range) []*mvccpb.KeyValue {
	resp, err := v.m.kv.Range(context.Background(), &pb.RangeRequest{Key: r.Key, RangeEnd: r.End})
	require.NoError(v.m.c.t, err)
	v.rev = resp.Header.Revision
	for _, kv := range resp.Kvs {
		require.NoError(v.m.c.t, format.ToUser(kv))
	}
	return resp.Kvs
}

var errNothing = errors.New("nothing to write")

// op turns a transaction into an operation that reads the states it needs when
// it is built. Ranges go to the first member.
func (c *cluster) op(req *pb.TxnRequest) (member int, op *commit.Op) { return c.opOf(nil, req) }

// op returns an operation that uses the process's cached states.
func (p *process) op(req *pb.TxnRequest) (member int, op *commit.Op) { return p.c.opOf(p, req) }

func (c *cluster) opOf(p *process, req *pb.TxnRequest) (member int, op *commit.Op) {
	plan := translate.NewPlan(req, c.ring)
	member = plan.Members[0]
	op = &commit.Op{Keys: plan.Keys, Size: plan.Size()}
	v := &view{m: c.members[member], p: p}
	op.OnOutcome = func(_ int64, o translate.Outcome) { p.recordOutcome(v, plan.Keys, o) }
	evaluate := func() (*translate.Run, error) {
		run, err := plan.Evaluate(v)
		if err == nil && !run.Writes(v) {
			err = errNothing
		}
		return run, err
	}
	if plan.Exclusive() {
		op.BuildExclusive = func(stamp, epoch int64) (*translate.Exclusive, error) {
			run, err := evaluate()
			if err != nil {
				return nil, err
			}
			return plan.BuildExclusive(run, v.state, v.rev, stamp, epoch, 0, c.ring.Slot)
		}
		return member, op
	}
	lease := req.Success[0].GetRequestPut().GetLease()
	if lease != 0 {
		req.Success[0].GetRequestPut().Lease = 0
	}
	op.Build = func(stamp int64, mark int, single *translate.SingleWriter) (*translate.Guarded, error) {
		run, err := evaluate()
		if err != nil {
			return nil, err
		}
		run.SingleWriter = single
		g, err := plan.Guard(run, v.state, stamp, mark, c.ring.Slot)
		if err == nil && lease != 0 {
			g.Txn.Success[0].GetRequestPut().Lease = lease
		}
		return g, err
	}
	return member, op
}

// try makes one attempt.
func (p *process) try(ctx context.Context, req *pb.TxnRequest) (commit.Result, error) {
	member, op := p.op(req)
	return p.Do(ctx, member, op)
}

// write retries until the transaction commits.
func (p *process) write(ctx context.Context, req *pb.TxnRequest) (commit.Result, error) {
	for {
		r, err := p.try(ctx, req)
		if err != nil || r.Outcome.Committed {
			return r, err
		}
	}
}

// pending is a call of Do in the background.
type pending struct {
	commit.Result
	err  error
	done chan struct{}
}

func (p *process) doLater(ctx context.Context, member int, op *commit.Op) *pending {
	x := &pending{done: make(chan struct{})}
	go func() {
		defer close(x.done)
		x.Result, x.err = p.Do(ctx, member, op)
	}()
	synctest.Wait()
	return x
}

func (p *process) later(ctx context.Context, req *pb.TxnRequest) *pending {
	member, op := p.op(req)
	return p.doLater(ctx, member, op)
}

func (x *pending) finished() bool {
	synctest.Wait()
	select {
	case <-x.done:
		return true
	default:
		return false
	}
}

// committed waits for an operation and requires that it commits.
func (x *pending) committed(c *cluster) commit.Result {
	c.t.Helper()
	<-x.done
	require.NoError(c.t, x.err)
	require.True(c.t, x.Outcome.Committed)
	return x.Result
}

// keysOn returns n keys on a member, each in a slot of its own.
func (c *cluster) keysOn(member, n int) []string {
	return kvtest.KeysOn(c.ring, member, n, "key-%d")
}

// markKinds returns the kinds of a stamp's marks in the first epoch.
func (c *cluster) markKinds(stamp int64) (out []format.MarkKind) {
	synctest.Wait()
	for _, q := range c.marksOf(1, stamp) {
		out = append(out, q.kind)
	}
	return out
}

// requests returns the number of requests that the members received, including
// fence raises.
func (c *cluster) requests() (n int) {
	for _, m := range c.members {
		m.mu.Lock()
		n += m.requests
		m.mu.Unlock()
	}
	return n
}

// hang blocks the member's requests until the returned function is called.
func (m *member) hang() (release func()) { return block(m.setFault) }

// block installs a fault that holds requests until release is called.
func block(setFault func(fault)) (release func()) {
	gate := make(chan struct{})
	setFault(func(ctx context.Context, _ *pb.TxnRequest, do func() (*pb.TxnResponse, error)) (*pb.TxnResponse, error) {
		select {
		case <-gate:
			return do()
		case <-ctx.Done():
			return nil, ctx.Err()
		}
	})
	return func() {
		setFault(nil)
		close(gate)
	}
}

// opWithLookup returns an operation that must look up the states of its keys.
func (c *cluster) opWithLookup(req *pb.TxnRequest) (member int, op *commit.Op) {
	member, op = c.op(req)
	op.Missing = op.Keys
	op.SetStates = func(rev int64, states []translate.State) {
		if len(states) != len(op.Keys) || rev == 0 {
			c.t.Errorf("%d states at %d for %d keys", len(states), rev, len(op.Keys))
		}
	}
	return member, op
}

// laterWithLookup starts an operation in the background that must look up the
// states of its keys.
func (p *process) laterWithLookup(ctx context.Context, req *pb.TxnRequest) *pending {
	member, op := p.c.opWithLookup(req)
	return p.doLater(ctx, member, op)
}

// blockLookups blocks the member's lookups until the returned function is
// called.
func (m *member) blockLookups() (release func()) { return block(m.setLookupFault) }

// once injects a fault into one request that writes a user key.
func once(fail fault) fault {
	failed := false
	return func(ctx context.Context, req *pb.TxnRequest, do func() (*pb.TxnResponse, error)) (*pb.TxnResponse, error) {
		if failed || len(written(req)) == 0 {
			return do()
		}
		failed = true
		return fail(ctx, req, do)
	}
}

func loseRequest(context.Context, *pb.TxnRequest, func() (*pb.TxnResponse, error)) (*pb.TxnResponse, error) {
	return nil, errFault
}

func loseReply(_ context.Context, _ *pb.TxnRequest, do func() (*pb.TxnResponse, error)) (*pb.TxnResponse, error) {
	_, _ = do()
	return nil, errFault
}

func values(ls []logEntry) (out []string) {
	for _, q := range ls {
		out = append(out, q.value)
	}
	slices.Sort(out)
	return out
}
