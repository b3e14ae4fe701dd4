package crosstxn

import (
	"context"
	"errors"
	"slices"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/metaetcd/metaetcd/internal/cluster/request"
	"github.com/metaetcd/metaetcd/internal/kv/commit"
	"github.com/metaetcd/metaetcd/internal/kv/translate"
)

// values are those that a transaction has read of a share, by key. Every attempt reads only what has changed since the last one: reading them all
// may take longer than others let its locks alone, and still it comes to an end.
type values map[string]value

type value struct {
	rev   int64 // the member's, that put it
	bytes []byte
}

const (
	// pieceBytes is about how much is read at once, beginning with firstPiece values.
	pieceBytes = 1 << 20
	firstPiece = 4
)

// readApart reads what a share is evaluated on, when it is locked: the heads, and the values that are not known yet.
func (x *crossing) readApart(ctx context.Context, i int, l *translate.Locked) error {
	s := &x.shares[i]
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

// readValues makes the values of pairs known, as they are at a revision of the member.
func (x *crossing) readValues(ctx context.Context, i int, kvs []*mvccpb.KeyValue, rev int64) error {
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
	for n := firstPiece; len(missing) > 0; {
		n = min(n, len(missing))
		got, err := x.readAll(ctx, &x.shares[i], missing[:n])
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
		n = max(n*pieceBytes/size, 1)
	}
	return nil
}

// readAll reads ranges of a share's member.
func (x *crossing) readAll(ctx context.Context, s *translate.Share, reads []*pb.RangeRequest) (all []*pb.RangeResponse, err error) {
	m := x.runner.cfg.Members[s.Member]
	for some := range slices.Chunk(reads, translate.Width(x.runner.cfg.MaxTxnOps)) {
		txn := &pb.TxnRequest{}
		for _, r := range some {
			txn.Success = append(txn.Success, request.Range(r))
		}
		once, cancel := context.WithTimeout(ctx, x.runner.cfg.Timeout)
		resp, err := m.Txn(once, txn)
		cancel()
		switch {
		case errors.Is(err, rpctypes.ErrGRPCCompacted):
			return nil, errAgain
		case commit.Definite(err):
			return nil, err
		case err != nil:
			return nil, errAway
		}
		for _, r := range resp.Responses {
			all = append(all, r.GetResponseRange())
		}
	}
	return all, nil
}
