package damage

import (
	"context"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/metaetcd/metaetcd/internal/cluster/request"
	"github.com/metaetcd/metaetcd/internal/cluster/wire"
	"github.com/metaetcd/metaetcd/internal/format"
)

// Report adds foreign writes to the witness of their member, so that every process
// learns of them. d must have a revision above the member's latest cut in t. Report
// does nothing if the witness is from a later version of the topology.
func Report(ctx context.Context, coordinator pb.KVClient, t format.TopologyRecord, d *Error) error {
	number := t.NumberOf(d.Member)
	for {
		all, err := ReadWitnesses(ctx, coordinator, t.ClusterID)
		was := all[number]
		if err != nil || was.Version > t.Version() {
			return err
		}
		w := was
		if w.Foreign != nil && w.Foreign.Revision <= t.State().Cuts[d.Member].Start {
			w.Foreign = nil
		}
		if w.Version, w.Foreign = t.Version(), combine(w.Foreign, d); !w.tellsMoreThan(was) {
			return nil
		}
		resp, err := coordinator.Txn(ctx, request.Only(w.swap(t.ClusterID, number)))
		if err != nil || resp.Responses[0].GetResponseTxn().GetSucceeded() {
			return wire.WithMember("", err)
		}
	}
}

// WithKeys returns e with the first few of some keys.
func (e Error) WithKeys(keys []string) *Error {
	for _, key := range keys[:min(len(keys), maxKeys+1)] {
		e = e.withKey([]byte(key))
	}
	return &e
}
