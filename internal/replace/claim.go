package replace

import (
	"context"
	"errors"
	"slices"
	"strings"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/metaetcd/metaetcd/internal/cluster/request"
	"github.com/metaetcd/metaetcd/internal/cluster/topology"
	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// source returns the ImportRecord.Source of the claims.
func (cfg Config) source() string { return strings.TrimSpace("metaetcd member replace " + cfg.Source) }

// newClaim returns the claim for a target that holds s.
func (r *Replacement) newClaim(name, run string, s state) format.ImportRecord {
	replaces := &format.Replaces{Member: name, AsIs: r.cfg.asIs(name)}
	claim := format.ImportRecord{Source: r.cfg.source(), Run: run, Topology: r.Topology, Replaces: replaces}
	if replaces.AsIs {
		claim.Topology = *s.known()
	}
	runs := []string{r.newest.State().Cuts[name].Run, s.run()}
	if s.claim != nil && s.topology == nil {
		runs = append(runs, s.claim.Replaces.Runs...)
	}
	slices.Sort(runs)
	replaces.Runs = slices.DeleteFunc(slices.Compact(runs), func(run string) bool { return run == "" })
	return claim
}

// Claim takes the targets from any earlier run, which then cannot write any more.
// It deletes what such a run has loaded. A target that is taken as it is stops
// serving. Claim waits for unavailable clusters until ctx ends.
func (r *Replacement) Claim(ctx context.Context) error {
	if r.Resumed {
		return nil
	}
	for _, e := range r.members {
		if r.targets[e.name] == nil {
			continue
		}
		if err := r.claim(ctx, e); err != nil {
			return err
		}
	}
	return nil
}

func (r *Replacement) claim(ctx context.Context, e *etcd) error {
	run := r.claims[e.name].Run
	for retry := (syncutil.Backoff{}); ; {
		s, err := e.peek(ctx)
		switch {
		case err != nil || s.run() == run:
			return err
		case s.topology != nil && s.claim != nil && !r.cfg.asIs(e.name):
			return topology.ErrTakenOver // Another run has made it the member since Prepare.
		}
		if err := r.checkTarget(e.name, s); err != nil {
			return err
		}
		r.claims[e.name] = r.newClaim(e.name, run, s)
		req := &pb.TxnRequest{
			Compare: s.unchanged(),
			Success: []*pb.RequestOp{put(format.KeyImport, r.claims[e.name].Encode())},
		}
		switch key := []byte(format.KeyImport); {
		case r.cfg.asIs(e.name):
			req.Success = append(req.Success, remove([]byte(format.KeyTopology), nil))
		case s.first == nil:
			req.Compare = append(req.Compare, request.Absent(anyKey, anyKey))
		default: // etcd rejects a transaction that puts a key within a range that it deletes.
			req.Success = append(req.Success, remove(anyKey, key), remove(append(slices.Clip(key), 0), anyKey))
		}
		resp, err := syncutil.Retry(ctx, persist, func(ctx context.Context) (*pb.TxnResponse, error) {
			return e.txn(ctx, req)
		})
		if err != nil || resp.Succeeded {
			return err
		}
		if !retry.Wait(ctx) {
			return ctx.Err()
		}
	}
}

// KV returns the KV service of the member at an index of Names. For a target, it
// reaches only the etcd that Prepare has checked.
func (r *Replacement) KV(member int) pb.KVClient { return r.members[member].kv }

// Guard returns the compares that every write to a target must include. They hold
// from Claim until another run takes over, or the target has become the member.
func (r *Replacement) Guard(member int) []*pb.Compare {
	return []*pb.Compare{
		request.Absent([]byte(format.KeyTopology), nil),
		request.ValueIs([]byte(format.KeyImport), r.claims[r.Names[member]].Encode()),
	}
}

// Renew returns a transaction that rewrites a target's claim unchanged. Earlier
// writes that also compare the record's revision are rejected from then on.
func (r *Replacement) Renew(member int) *pb.TxnRequest {
	return &pb.TxnRequest{
		Compare: r.Guard(member),
		Success: []*pb.RequestOp{put(format.KeyImport, r.claims[r.Names[member]].Encode())},
	}
}

// editor writes to a target until the claim is renewed.
type editor struct {
	*etcd
	revision int64 // of the claim
}

// renew keeps all earlier writes from a target, and returns an editor for it.
func (r *Replacement) renew(ctx context.Context, member int) (editor, error) {
	e := r.members[member]
	// Only one of the attempts takes effect, or a late one would renew it again.
	return syncutil.Retry(ctx, persist, func(ctx context.Context) (editor, error) {
		for {
			s, err := e.read(ctx)
			if err != nil {
				return editor{}, err
			}
			if s.run() != r.claims[e.name].Run || s.topologyRev != 0 {
				return editor{}, topology.ErrTakenOver
			}
			req := r.Renew(member)
			req.Compare = s.unchanged()
			if resp, err := e.txn(ctx, req); err != nil || resp.Succeeded {
				return editor{e, resp.GetHeader().GetRevision()}, err
			}
		}
	})
}

const (
	// editsPerTxn leaves room for a nested transaction within topology.MinTxnOps.
	editsPerTxn = 16
	// maxEditing limits the concurrent transactions of an editor.
	maxEditing = 32
)

// apply sends idempotent operations on distinct keys, in any order.
func (w editor) apply(ctx context.Context, ops []*pb.RequestOp) error {
	g, ctx := errgroup.WithContext(ctx)
	g.SetLimit(maxEditing)
	for some := range slices.Chunk(ops, editsPerTxn) {
		g.Go(func() error { return w.send(ctx, some) })
	}
	return g.Wait()
}

func (w editor) send(ctx context.Context, ops []*pb.RequestOp) error {
	guard := state{claimRev: w.revision}.unchanged()
	resp, err := syncutil.Retry(ctx, persist, func(ctx context.Context) (*pb.TxnResponse, error) {
		return w.txn(ctx, &pb.TxnRequest{Compare: guard, Success: ops})
	})
	tooLarge := errors.Is(err, rpctypes.ErrGRPCRequestTooLarge) || status.Code(err) == codes.ResourceExhausted
	if half := len(ops) / 2; tooLarge && half > 0 {
		if err := w.send(ctx, ops[:half]); err != nil {
			return err
		}
		return w.send(ctx, ops[half:])
	}
	if err == nil && !resp.Succeeded {
		return topology.ErrTakenOver
	}
	return err
}

// unlessChanged runs an operation unless a key has been put since it was read. A
// target that is taken as it is gets writes until the processes notice its claim.
func unlessChanged(kv *mvccpb.KeyValue, op *pb.RequestOp) *pb.RequestOp {
	return request.Txn(&pb.TxnRequest{
		Compare: []*pb.Compare{request.ModIs(kv.Key, kv.ModRevision)},
		Success: []*pb.RequestOp{op},
	})
}
