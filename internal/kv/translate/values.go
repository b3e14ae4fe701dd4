package translate

import (
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/metaetcd/metaetcd/internal/keyspace"
)

// ComparesValues reports whether any branch compares the values of r, which is
// one of p.Compared. If not, the headers are enough to evaluate it.
func (p *Plan) ComparesValues(r Range) bool { return comparesValues(p.Req, r.String()) }

func comparesValues(req *pb.TxnRequest, name string) bool {
	for _, c := range req.Compare {
		if c.Target != pb.Compare_VALUE || len(c.RangeEnd) == 0 {
			continue
		}
		if k, e, empty := ClipReserved(c.Key, c.RangeEnd); !empty && keyspace.RangeOf(k, e).String() == name {
			return true
		}
	}
	for _, ops := range [][]*pb.RequestOp{req.Success, req.Failure} {
		for _, op := range ops {
			if t := op.GetRequestTxn(); t != nil && comparesValues(t, name) {
				return true
			}
		}
	}
	return false
}
