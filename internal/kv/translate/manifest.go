package translate

import (
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/metaetcd/metaetcd/internal/etcd/request"
	"github.com/metaetcd/metaetcd/internal/format"
)

// PutManifest returns the put of the member's manifest, which records the outcomes of the stamps
// in entries. A manifest without entries only shows that metaetcd wrote the member revision. A
// member transaction must put a manifest unless it writes another record that all processes
// watch.
func PutManifest(entries ...format.Mark) *pb.RequestOp {
	return request.Put(&pb.PutRequest{Key: []byte(format.KeyManifest), Value: format.EncodeManifest(entries...)})
}

// putNestedManifest returns the put that records e, the outcome of the i-th operation of a nested
// batch. Each operation has a manifest key of its own, because etcd rejects a transaction that
// puts one key twice.
func putNestedManifest(i int, e format.Mark) *pb.RequestOp {
	return request.Put(&pb.PutRequest{Key: format.NestedKey(i), Value: format.EncodeManifest(e)})
}

// raiseClock returns the operation that raises the member's clock record, which holds the highest
// stamp that has reached the member, to stamp. It never lowers the record. The record also stores
// closed, a revision that the sender knows to be closed.
func raiseClock(epoch, stamp, closed int64) *pb.RequestOp {
	v := format.ClockRecord{Epoch: epoch, Highest: stamp, Closed: closed}.Value()
	return request.Txn(&pb.TxnRequest{
		Compare: []*pb.Compare{request.ValueBelow([]byte(format.KeyClock), v)},
		Success: []*pb.RequestOp{putClock(v)},
	})
}

func putClock(v []byte) *pb.RequestOp {
	return request.Put(&pb.PutRequest{Key: []byte(format.KeyClock), Value: v})
}

// names returns the list with which a manifest's mark identifies the touched keys, and says
// whether each was put, deleted or compared.
func names(touched []touch, slotOf func(key []byte) int) []format.Name {
	ns := make([]format.Name, len(touched))
	for i, t := range touched {
		ns[i] = format.Name{Touch: t.touch(), Key: t.key}
	}
	return format.FitNames(ns, slotOf)
}

func (t touch) touch() format.Touch {
	switch {
	case t.put:
		return format.TouchPut
	case t.deleted:
		return format.TouchDelete
	}
	return format.TouchCompare
}

// names returns the list with which a manifest's mark identifies the keys and ranges that the run
// touches: the writes in step order, then the compared keys, then the compared ranges.
func (r *Run) names(compared []Range, slotOf func(key []byte) int) []format.Name {
	ns := make([]format.Name, 0, len(r.Steps)+len(r.Compared)+len(compared))
	for _, s := range r.Steps {
		switch {
		case s.Put != nil:
			ns = append(ns, format.Name{Touch: format.TouchPut, Key: s.Put.Key})
		case s.Delete == nil:
		case len(s.Delete.RangeEnd) == 0:
			ns = append(ns, format.Name{Touch: format.TouchDelete, Key: s.Delete.Key})
		default:
			if x, empty := userRange(s.Delete); !empty {
				ns = append(ns, rangeName(format.TouchDelete, x))
			}
		}
	}
	for _, k := range r.Compared {
		ns = append(ns, format.Name{Touch: format.TouchCompare, Key: k})
	}
	for _, x := range compared {
		ns = append(ns, rangeName(format.TouchCompare, x))
	}
	return format.FitNames(ns, slotOf)
}

func rangeName(t format.Touch, x Range) format.Name {
	return format.Name{Touch: t, Key: x.Key, End: x.End}
}
