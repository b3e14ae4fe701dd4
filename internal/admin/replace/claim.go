package replace

import (
	"context"
	"slices"
	"strings"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"

	"github.com/metaetcd/metaetcd/internal/admin/bulk"
	"github.com/metaetcd/metaetcd/internal/admin/freeze"
	"github.com/metaetcd/metaetcd/internal/cluster/topology"
	"github.com/metaetcd/metaetcd/internal/etcd/request"
	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// source returns the ImportRecord.Source of the claims.
func (cfg Config) source() string { return strings.TrimSpace("metaetcd member replace " + cfg.Source) }

// newClaim returns the claim for a target that holds s.
func (r *Replacement) newClaim(name, run string, s holding) format.ImportRecord {
	replaces := &format.Replaces{Member: name, AsIs: r.cfg.asIs(name)}
	claim := format.ImportRecord{Source: r.cfg.source(), Run: run, Topology: r.Topology, Replaces: replaces}
	if replaces.AsIs {
		claim.Topology = *s.Known()
	}
	runs := []string{r.newest.State().Cuts[name].Run, s.Run()}
	if s.Claim != nil && s.Topology == nil {
		runs = append(runs, s.Claim.Replaces.Runs...)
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
		if r.targets[e.Name] == nil {
			continue
		}
		if err := r.claim(ctx, e); err != nil {
			return err
		}
	}
	return nil
}

func (r *Replacement) claim(ctx context.Context, e *etcd) error {
	run := r.claims[e.Name].Run
	for retry := (syncutil.Backoff{}); ; {
		s, err := e.peek(ctx)
		switch {
		case err != nil || s.Run() == run:
			return err
		case s.Topology != nil && s.Claim != nil && !r.cfg.asIs(e.Name):
			return topology.ErrTakenOver // Another run has made it the member since Prepare.
		}
		if err := r.checkTarget(e.Name, s); err != nil {
			return err
		}
		r.claims[e.Name] = r.newClaim(e.Name, run, s)
		req := &pb.TxnRequest{
			Compare: s.Unchanged(),
			Success: []*pb.RequestOp{request.Set(format.KeyImport, r.claims[e.Name].Encode())},
		}
		switch key := []byte(format.KeyImport); {
		case r.cfg.asIs(e.Name):
			req.Success = append(req.Success, remove([]byte(format.KeyTopology), nil))
		case s.first == nil:
			req.Compare = append(req.Compare, request.Absent(anyKey, anyKey))
		default: // etcd rejects a transaction that puts a key within a range that it deletes.
			req.Success = append(req.Success, remove(anyKey, key), remove(append(slices.Clip(key), 0), anyKey))
		}
		resp, err := e.Txn(ctx, req)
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
func (r *Replacement) KV(member int) pb.KVClient { return r.members[member].KV }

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
		Success: []*pb.RequestOp{request.Set(format.KeyImport, r.claims[r.Names[member]].Encode())},
	}
}

// writer returns a writer for a target. It keeps all earlier writes from the target once it
// has settled.
func (r *Replacement) writer(member int) *bulk.Writer {
	e := r.members[member]
	// Only one of the attempts takes effect, or a late one would renew the claim again.
	renew := func(ctx context.Context) (int64, error) {
		ctx, cancel := context.WithTimeout(ctx, bulk.RequestTimeout)
		defer cancel()
		s, err := freeze.ReadState(ctx, e.Name, e.KV)
		if err != nil {
			return 0, err
		}
		if s.Run() != r.claims[e.Name].Run || s.TopologyRev != 0 {
			return 0, topology.ErrTakenOver
		}
		req := r.Renew(member)
		req.Compare = s.Unchanged()
		resp, err := e.Txn(ctx, req)
		if err == nil && !resp.Succeeded {
			err = bulk.ErrRejected
		}
		return resp.GetHeader().GetRevision(), err
	}
	return &bulk.Writer{
		Etcd:     e.Etcd,
		Guard:    format.KeyImport,
		Compares: []*pb.Compare{request.Absent([]byte(format.KeyTopology), nil)},
		Renew:    func(ctx context.Context) (int64, error) { return syncutil.Retry(ctx, bulk.Again, renew) },
	}
}

// unlessChanged runs an operation unless a key has been put since it was read. A
// target that is taken as it is gets writes until the processes notice its claim.
func unlessChanged(kv *mvccpb.KeyValue, op *pb.RequestOp) *pb.RequestOp {
	return request.Txn(&pb.TxnRequest{
		Compare: []*pb.Compare{request.ModIs(kv.Key, kv.ModRevision)},
		Success: []*pb.RequestOp{op},
	})
}
