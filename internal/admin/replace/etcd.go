package replace

import (
	"context"
	"fmt"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/metaetcd/metaetcd/internal/admin/bulk"
	"github.com/metaetcd/metaetcd/internal/admin/freeze"
	"github.com/metaetcd/metaetcd/internal/cluster/directory"
	"github.com/metaetcd/metaetcd/internal/etcd/request"
	"github.com/metaetcd/metaetcd/internal/etcd/wire"
)

// silenceTimeout is how long an etcd that may be switched off gets to respond.
const silenceTimeout = 2 * time.Second

// etcd is a survivor or a target.
type etcd struct {
	bulk.Etcd // it reaches only the etcd's own servers
	watches   pb.WatchClient
	client    *clientv3.Client
}

func newEtcd(conn *directory.Conn) *etcd {
	return &etcd{bulk.Etcd{Name: conn.Name, KV: conn.PlainKV()}, conn.Watches(), conn.Client}
}

// anyKey, as both key and end, is the range of all keys.
var anyKey = []byte{0}

func remove(key, end []byte) *pb.RequestOp {
	return request.Delete(&pb.DeleteRangeRequest{Key: key, RangeEnd: end})
}

// holding is what an etcd holds.
type holding struct {
	freeze.State
	first []byte // its lowest key, or nil if it is empty
}

// peek reads what an etcd holds, even if it is full.
func (e *etcd) peek(ctx context.Context) (holding, error) {
	first := request.Range(&pb.RangeRequest{Key: anyKey, RangeEnd: anyKey, KeysOnly: true, Limit: 1})
	resp, err := e.Txn(ctx, &pb.TxnRequest{Success: append(freeze.StateReads(), first)})
	if err != nil {
		return holding{}, fmt.Errorf("metaetcd: reading member %s at %q: %w", e.Name, wire.Endpoints(e.client), err)
	}
	return holding{freeze.ParseState(resp), request.Found(resp.Responses[len(resp.Responses)-1]).GetKey()}, nil
}
