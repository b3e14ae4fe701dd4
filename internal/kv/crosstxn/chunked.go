package crosstxn

import (
	"context"
	"errors"
	"slices"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/metaetcd/metaetcd/internal/etcd/request"
	"github.com/metaetcd/metaetcd/internal/kv/commit"
	"github.com/metaetcd/metaetcd/internal/kv/translate"
)

// values caches, by key, the values that a transaction has read from a participant. Each attempt
// reads only the values that have changed since the last attempt. The transaction therefore makes
// progress even if reading all values takes longer than the lock TTL.
type values map[string]value

type value struct {
	rev   int64 // rev is the member revision at which the value was put.
	bytes []byte
}

const (
	// chunkBytes is the approximate size of one read. The first read asks for
	// firstChunkLen values.
	chunkBytes    = 1 << 20
	firstChunkLen = 4
)

// readChunked reads the keys of the locked participant i into l, for a transaction whose values may
// not fit into the response to a lock request. It first reads the keys without values, and then, in
// chunks, the values that are not cached.
func (x *twoPhaseTxn) readChunked(ctx context.Context, i int, l *translate.LockResult) error {
	s := &x.participants[i]
	reads := s.ReadsAt(l.MemberRev)
	valued := make([]bool, len(reads))
	for n, r := range reads {
		valued[n] = !r.KeysOnly && !r.CountOnly
		r.KeysOnly = r.KeysOnly || valued[n]
	}
	heads, err := x.readAll(ctx, s, reads)
	if err != nil {
		return err
	}
	var kvs []*mvccpb.KeyValue
	for n, r := range heads {
		if valued[n] {
			kvs = append(kvs, r.Kvs...)
		}
	}
	if err := x.readValues(ctx, i, kvs, l.MemberRev); err != nil {
		return err
	}
	for _, kv := range kvs {
		kv.Value = x.values[i][string(kv.Key)].bytes
	}
	return s.FillReads(l, heads)
}

// readValues reads the values of kvs from participant i at member revision rev, and stores them in
// x.values. It skips the values that are already cached.
func (x *twoPhaseTxn) readValues(ctx context.Context, i int, kvs []*mvccpb.KeyValue, rev int64) error {
	if x.values[i] == nil {
		x.values[i] = values{}
	}
	known := x.values[i]
	var missing []*pb.RangeRequest
	for _, kv := range kvs {
		if known[string(kv.Key)].rev != kv.ModRevision {
			missing = append(missing, &pb.RangeRequest{Key: kv.Key, Revision: rev})
		}
	}
	for n := firstChunkLen; len(missing) > 0; {
		n = min(n, len(missing))
		got, err := x.readAll(ctx, &x.participants[i], missing[:n])
		if err != nil {
			return err
		}
		size := 1
		for _, r := range got {
			for _, kv := range r.Kvs {
				known[string(kv.Key)] = value{kv.ModRevision, kv.Value}
				size += len(kv.Value)
			}
		}
		missing = missing[n:]
		n = max(n*chunkBytes/size, 1)
	}
	return nil
}

// readAll performs reads on a participant, in as many requests as --max-txn-ops
// requires.
func (x *twoPhaseTxn) readAll(
	ctx context.Context, s *translate.Participant, reads []*pb.RangeRequest,
) (all []*pb.RangeResponse, err error) {
	m := x.runner.cfg.Members[s.Member]
	for chunk := range slices.Chunk(reads, translate.MaxCompares(x.runner.cfg.MaxTxnOps)) {
		txn := &pb.TxnRequest{}
		for _, r := range chunk {
			txn.Success = append(txn.Success, request.Range(r))
		}
		reqCtx, cancel := x.timeout.Limit(ctx)
		resp, err := m.Txn(reqCtx, txn)
		cancel()
		switch {
		case errors.Is(err, rpctypes.ErrGRPCCompacted):
			return nil, errRetry
		case commit.Definite(err):
			return nil, err
		case err != nil:
			return nil, errUnavailable
		}
		for _, r := range resp.Responses {
			all = append(all, r.GetResponseRange())
		}
	}
	return all, nil
}
