package commit

import (
	"context"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/metaetcd/metaetcd/internal/kv/translate"
)

// checkCanary looks in r for a bug in the single-writer optimization. With Config.Canary, a batch
// keeps the guards that it would otherwise omit as redundant, and none of them should ever reject
// an operation. checkCanary tests those guards again on the member, so it must run before the
// batch writes anything else. If the member does not respond, it reports nothing: the guards have
// still protected the data.
func (b *batch) checkCanary(r reply) {
	var suspects []*pb.Compare
	for i, out := range r.outs {
		suspects = append(suspects, r.ops[i].guarded.Suspects(out)...)
	}
	if len(suspects) > 0 {
		ctx, cancel := context.WithTimeout(b.callersContext(), stallAfter)
		defer cancel()
		b.probe(ctx, suspects)
	}
}

// probe tests guards on the member, and calls Config.Canary for each guard that fails although no
// other process has written. It bisects the guards, so it needs only one request if all hold.
func (b *batch) probe(ctx context.Context, guards []*pb.Compare) {
	if translate.Fits(1, len(guards), b.q.p.cfg.MaxTxnOps) || len(guards) == 1 {
		if resp, err := b.txn(ctx, b.check.require.Probe(guards)); err != nil || !translate.ProbeFailed(resp) {
			return
		}
	}
	if len(guards) == 1 {
		b.q.p.cfg.Canary(b.q.index, guards[0].Key)
		return
	}
	b.probe(ctx, guards[:len(guards)/2])
	b.probe(ctx, guards[len(guards)/2:])
}
