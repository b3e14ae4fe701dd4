package upgrade

import (
	"context"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/metaetcd/metaetcd/internal/admin/bulk"
	"github.com/metaetcd/metaetcd/internal/etcd/request"
	"github.com/metaetcd/metaetcd/internal/keyspace"
)

// scanPage limits the records that one request of a scan reads.
const scanPage = 1000

// cluster is one etcd cluster. Every request of an upgrade is safe to repeat.
type cluster struct{ bulk.Etcd }

// newCluster returns a cluster that must respond to each request within the
// timeout. The coordinator has no name.
func newCluster(name string, kv pb.KVClient, timeout time.Duration) cluster {
	return cluster{bulk.Etcd{Name: name, KV: kv, Patience: timeout}}
}

// get returns the values of keys, nil for an absent one, and the revision at
// which it read them all.
func (c cluster) get(ctx context.Context, keys ...string) (values [][]byte, rev int64, err error) {
	req := &pb.TxnRequest{}
	for _, key := range keys {
		req.Success = append(req.Success, request.Get(key))
	}
	resp, err := c.Txn(ctx, req)
	if err != nil {
		return nil, 0, err
	}
	values = make([][]byte, len(keys))
	for i, r := range resp.Responses {
		values[i] = request.Found(r).GetValue()
	}
	return values, resp.Header.Revision, nil
}

// scan calls f for each key with a prefix.
func (c cluster) scan(ctx context.Context, prefix string, f func(key, value []byte) error) error {
	all := &pb.RangeRequest{Key: []byte(prefix), RangeEnd: prefixEnd(prefix), Limit: scanPage}
	read := func(r *pb.RangeRequest) (*pb.RangeResponse, error) { return c.Range(ctx, r) }
	for page, err := range request.Pages(all, read) {
		if err != nil {
			return err
		}
		for _, kv := range page.Kvs {
			if err := f(kv.Key, kv.Value); err != nil {
				return err
			}
		}
	}
	return nil
}

func prefixEnd(prefix string) []byte { return keyspace.PrefixEnd([]byte(prefix)) }

func deleteKey(key []byte) *pb.RequestOp { return request.Delete(&pb.DeleteRangeRequest{Key: key}) }

func deletePrefix(prefix string) *pb.RequestOp {
	return request.Delete(&pb.DeleteRangeRequest{Key: []byte(prefix), RangeEnd: prefixEnd(prefix)})
}
