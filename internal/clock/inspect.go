package clock

import (
	"context"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/metaetcd/metaetcd/internal/etcd/request"
	"github.com/metaetcd/metaetcd/internal/etcd/wire"
)

// Inspection describes the state of a coordinator.
type Inspection struct {
	EtcdID  uint64 // etcd's own cluster id
	Cluster uint64 // the meta cluster that owns the clock, or 0
	Epoch   int64  // 0 if the clock is missing or damaged
	// Now is the clock's value. While a process holds the clock, it is the value at the start of
	// that hold.
	Now  int64
	Held bool // a process holds the clock
}

// Inspect reads the state of a coordinator. It returns a *ForeignCoordinatorError if the
// coordinator holds keys that are not metaetcd's, or the clock of a meta cluster whose ID is not
// cluster. If cluster is 0, Inspect accepts the clock of any meta cluster.
func Inspect(ctx context.Context, coordinator pb.KVClient, cluster uint64) (Inspection, error) {
	ctx, cancel := context.WithTimeout(ctx, rpcTimeout)
	defer cancel()
	resp, err := coordinator.Txn(ctx, &pb.TxnRequest{Success: []*pb.RequestOp{readBelow, readAbove, readRecords}})
	if err != nil {
		return Inspection{}, wire.WithMember("", err)
	}
	for _, r := range resp.Responses[:2] {
		if kvs := r.GetResponseRange().Kvs; len(kvs) > 0 {
			return Inspection{}, &ForeignCoordinatorError{Key: kvs[0].Key}
		}
	}
	found, err := parseRecords(resp.Responses[2].GetResponseRange().Kvs)
	if err != nil {
		return Inspection{}, err
	}
	if cluster != 0 {
		err = found.check(cluster)
	}
	seen := Inspection{EtcdID: resp.Header.ClusterId, Cluster: found.cluster()}
	if found.epochRaw != nil && !found.damaged {
		seen.Epoch = found.epoch.Epoch
		seen.Now = found.clock()
		seen.Held = found.ownership.Held
	}
	return seen, err
}

// Absent returns a compare that holds if the coordinator has no clock and no
// process has begun to create one.
func Absent() *pb.Compare { return request.Absent([]byte(clockPrefix), []byte(clockEnd)) }

// readBelow and readAbove read at most one key below and above metaetcd's prefix. Any key that
// they find belongs to another program.
var (
	readBelow = request.Range(&pb.RangeRequest{Key: []byte{0}, RangeEnd: []byte(Prefix), KeysOnly: true, Limit: 1})
	readAbove = request.Range(&pb.RangeRequest{Key: []byte(prefixEnd), RangeEnd: []byte{0}, KeysOnly: true, Limit: 1})
)
