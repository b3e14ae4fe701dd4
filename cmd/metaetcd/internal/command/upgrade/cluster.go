package upgrade

import (
	"context"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/metaetcd/metaetcd/internal/etcd/request"
	"github.com/metaetcd/metaetcd/internal/etcd/wire"
	"github.com/metaetcd/metaetcd/internal/keyspace"
	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// scanPage limits the records that one request of a scan reads.
const scanPage = 1000

// retryTransient repeats requests across leader elections and reconnects. Every
// request of an upgrade is safe to repeat.
var retryTransient = wire.WhileTransient

// cluster is one etcd cluster, which must respond to each request in time.
type cluster struct {
	kv      pb.KVClient
	timeout time.Duration
}

func (c cluster) txn(ctx context.Context, req *pb.TxnRequest) (*pb.TxnResponse, error) {
	ctx, cancel := context.WithTimeout(ctx, c.timeout)
	defer cancel()
	return syncutil.Retry(ctx, retryTransient, func(ctx context.Context) (*pb.TxnResponse, error) {
		return c.kv.Txn(ctx, req)
	})
}

func (c cluster) read(ctx context.Context, req *pb.RangeRequest) (*pb.RangeResponse, error) {
	resp, err := c.txn(ctx, request.Only(request.Range(req)))
	if err != nil {
		return nil, err
	}
	return resp.Responses[0].GetResponseRange(), nil
}

// get returns the values of keys, nil for an absent one, and the revision at
// which it read them all.
func (c cluster) get(ctx context.Context, keys ...string) (values [][]byte, rev int64, err error) {
	req := &pb.TxnRequest{}
	for _, key := range keys {
		req.Success = append(req.Success, request.Range(&pb.RangeRequest{Key: []byte(key)}))
	}
	resp, err := c.txn(ctx, req)
	if err != nil {
		return nil, 0, err
	}
	values = make([][]byte, len(keys))
	for i, r := range resp.Responses {
		for _, kv := range r.GetResponseRange().Kvs {
			values[i] = kv.Value
		}
	}
	return values, resp.Header.Revision, nil
}

// scan calls f for each key with a prefix.
func (c cluster) scan(ctx context.Context, prefix string, f func(key, value []byte) error) error {
	all := &pb.RangeRequest{Key: []byte(prefix), RangeEnd: prefixEnd(prefix), Limit: scanPage}
	read := func(r *pb.RangeRequest) (*pb.RangeResponse, error) { return c.read(ctx, r) }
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
