package lease

import (
	"context"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/metaetcd/metaetcd/internal/cluster/member"
	"github.com/metaetcd/metaetcd/internal/etcd/request"
	"github.com/metaetcd/metaetcd/internal/etcd/wire"
	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// txnBatcher nests concurrent transactions for one cluster in a single request,
// for leases that are granted or reaped at the same time. Each transaction must
// be idempotent, and compare and write only its own lease's keys. If etcd
// rejects the batch, as it does for two grants of one id, each is sent alone.
type txnBatcher = syncutil.Batcher[*pb.TxnRequest, *pb.TxnResponse]

type txnCall = syncutil.Call[*pb.TxnRequest, *pb.TxnResponse]

const (
	// MinCoordinatorOps is the lowest --max-txn-ops that a coordinator may have. Import
	// needs it.
	MinCoordinatorOps = importBatchSize + 1
	// MaxCoordinatorOps is etcd's default. A higher limit makes no difference.
	MaxCoordinatorOps = 128
)

const (
	// maxTxnsInFlight is the number of concurrent requests to one cluster. It
	// is above 1 so that a request that hangs does not block all others.
	maxTxnsInFlight = 2
	// maxBatchTxns limits the transactions in one request.
	maxBatchTxns = 128 - nestedTxnOps
	// nestedTxnOps is how much of max-txn-ops a nested transaction uses: its compares
	// and the compares of its failure branch.
	nestedTxnOps = 6
	// readCompares is the most compares of a batched read.
	readCompares = 2
	// maxReadsInFlight is above maxTxnsInFlight, because fewer reads fit into a request.
	maxReadsInFlight = 4
)

// queues has a batcher for each kind of request to each cluster.
type queues struct {
	coordinator *txnBatcher
	// These are by member. Reads are batched separately from writes, because a read must
	// show the state at its response's revision.
	writes, reads []*txnBatcher
}

func (l *Lessor) newQueues() (q queues) {
	q.coordinator = l.newTxnBatcher("", l.cfg.CoordinatorOps, func(ctx context.Context, req *pb.TxnRequest) (*pb.TxnResponse, error) {
		return l.cfg.KV.Txn(ctx, req)
	})
	for _, m := range l.cfg.Members {
		q.writes = append(q.writes, l.newTxnBatcher(m.Name, l.cfg.MaxTxnOps, m.Txn))
		q.reads = append(q.reads, l.newReadBatcher(m))
	}
	return q
}

func (l *Lessor) newTxnBatcher(
	cluster string, maxOps int, send func(ctx context.Context, req *pb.TxnRequest) (*pb.TxnResponse, error),
) *txnBatcher {
	alone := func(ctx context.Context, req *pb.TxnRequest) (*pb.TxnResponse, error) {
		resp, err := send(ctx, req)
		if err != nil {
			return nil, wire.WithMember(cluster, err)
		}
		return resp, nil
	}
	return syncutil.NewBatcher(syncutil.BatcherConfig[*pb.TxnRequest, *pb.TxnResponse]{
		Stopper:     l.stopper,
		Timeout:     requestTimeout,
		MaxInFlight: maxTxnsInFlight,
		MaxCalls:    max(min(maxBatchTxns, maxOps-nestedTxnOps), 1),
		SendOne:     alone,
		SendBatch: func(ctx context.Context, reqs []*pb.TxnRequest) ([]*pb.TxnResponse, error) {
			nested := make([]*pb.RequestOp, len(reqs))
			for i, r := range reqs {
				nested[i] = request.Txn(r)
			}
			resp, err := alone(ctx, request.Nesting(nested))
			if err != nil {
				return nil, err
			}
			resps := make([]*pb.TxnResponse, len(reqs))
			for i := range resps {
				resps[i] = resp.Responses[i].GetResponseTxn()
				resps[i].Header = resp.Header
			}
			return resps, nil
		},
		ConcurrentRetries: true, // A full member rejects every batch.
	})
}

// newReadBatcher returns a batcher for transactions that read one range if their
// compares hold. It merges them instead of nesting them, because etcd commits a nested
// transaction through Raft even if it only reads. If a compare fails, each is sent alone.
func (l *Lessor) newReadBatcher(m *member.Member) *txnBatcher {
	return syncutil.NewBatcher(syncutil.BatcherConfig[*pb.TxnRequest, *pb.TxnResponse]{
		Stopper:     l.stopper,
		Timeout:     requestTimeout,
		MaxInFlight: maxReadsInFlight,
		MaxCalls:    min(maxBatchTxns, l.cfg.MaxTxnOps/readCompares),
		SendOne:     m.Txn,
		SendBatch: func(ctx context.Context, reqs []*pb.TxnRequest) ([]*pb.TxnResponse, error) {
			all := &pb.TxnRequest{}
			for _, r := range reqs {
				all.Compare = append(all.Compare, r.Compare...)
				all.Success = append(all.Success, r.Success[0])
			}
			resp, err := m.Txn(ctx, all)
			if err != nil {
				return nil, err
			}
			if !resp.Succeeded {
				return nil, errMoved
			}
			resps := make([]*pb.TxnResponse, len(reqs))
			for i := range resps {
				resps[i] = &pb.TxnResponse{Header: resp.Header, Succeeded: true, Responses: resp.Responses[i : i+1]}
			}
			return resps, nil
		},
		ConcurrentRetries: true,
	})
}

// sendBatched sends a transaction through a batcher and retries transient
// errors.
func (l *Lessor) sendBatched(ctx context.Context, others *txnBatcher, req *pb.TxnRequest) (*pb.TxnResponse, error) {
	ctx, cancel := l.stopper.WithContext(ctx)
	defer cancel()
	return syncutil.Retry(ctx, retryTransient, func(ctx context.Context) (*pb.TxnResponse, error) {
		return others.Do(ctx, req)
	})
}
