package commit

import (
	"context"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/metaetcd/metaetcd/internal/kv/translate"
)

// blame finds out whether guards that only the canary has kept have refused operations of a reply. It comes before the flight writes anything
// else. Where the member does not tell, nothing is reported: the guards have done their work.
func (f *flight) blame(r reply) {
	var suspects []*pb.Compare
	for i, out := range r.outs {
		suspects = append(suspects, r.ops[i].guarded.Suspects(out)...)
	}
	if len(suspects) > 0 {
		ctx, cancel := context.WithTimeout(f.waited(), stallAfter)
		defer cancel()
		f.probe(ctx, suspects)
	}
}

// probe reports those of the guards that do not hold though nobody else has written. It takes one request if there is none.
func (f *flight) probe(ctx context.Context, guards []*pb.Compare) {
	if translate.Fits(1, len(guards), f.l.p.cfg.MaxTxnOps) || len(guards) == 1 {
		if resp, err := f.txn(ctx, f.looks.sole.Probe(guards)); err != nil || !translate.Refuses(resp) {
			return
		}
	}
	if len(guards) == 1 {
		f.l.p.cfg.Canary(f.l.index, guards[0].Key)
		return
	}
	f.probe(ctx, guards[:len(guards)/2])
	f.probe(ctx, guards[len(guards)/2:])
}
