package rig

import (
	"cmp"
	"context"
	"errors"
	"runtime"
	"slices"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"

	"github.com/metaetcd/metaetcd/internal/cluster/topology"
	"github.com/metaetcd/metaetcd/internal/etcd/request"
	"github.com/metaetcd/metaetcd/internal/keyspace"
	"github.com/metaetcd/metaetcd/internal/kv/translate"
	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// bare shards and batches like the library, but has no clock, guards,
// manifests, feeds or cross-member atomicity. It is not a usable store. It
// shows what the library could reach on this machine if its protocol were free.
type bare struct {
	pb.KVClient // nil: benchmarks use nothing else

	stopper       *syncutil.Stopper
	ring          *keyspace.Ring
	reads, writes []chan *bareCall // by member
}

// bareCall is an operation on one key, with optional compares and a failure
// branch.
type bareCall struct {
	key  string
	req  *pb.TxnRequest
	resp *pb.TxnResponse
	done chan error
}

var errBare = errors.New("-bare supports only single-key gets and swaps, and puts: select such benchmarks with -run")

// openBare opens the members without the library.
func (s *Side) openBare(ctx context.Context, t Target) (err error) {
	b := &bare{stopper: syncutil.NewStopper(context.WithoutCancel(ctx))}
	s.close = append(s.close, func() error {
		b.stopper.Stop(nil)
		b.stopper.Wait()
		return nil
	})
	if b.ring, err = keyspace.NewRing(MemberNames(len(t.Members)), topology.DefaultSlots, keyspace.Policy{Separator: '/'}); err != nil {
		return err
	}
	maxBatch := cmp.Or(int(t.MaxTxnOps), translate.MaxTxnOps)
	for _, m := range t.Members {
		cli, err := s.dial(ctx, t, m.Endpoint)
		if err != nil {
			return err
		}
		for _, queues := range []*[]chan *bareCall{&b.reads, &b.writes} {
			queue := make(chan *bareCall, maxBatch)
			*queues = append(*queues, queue)
			b.stopper.Spawn(func() { serveBare(b.stopper.Context(), clientv3.RetryKVClient(cli), queue) }) //nolint:contextcheck // until Close
		}
	}
	s.KV = clientv3.NewKVFromKVClient(b, nil)
	return nil
}

// serveBare sends the calls in a queue in batches, one request at a time.
func serveBare(ctx context.Context, kv pb.KVClient, queue chan *bareCall) {
	var waiting []*bareCall
	for keys := map[string]bool{}; ; clear(keys) {
		if len(waiting) == 0 {
			select {
			case c := <-queue:
				waiting = append(waiting, c)
			case <-ctx.Done():
				return
			}
		}
		runtime.Gosched() // like the library's write queues, yield to the callers just woken
		runtime.Gosched()
		for len(queue) > 0 && len(waiting) < cap(queue) {
			waiting = append(waiting, <-queue)
		}
		var batch []*bareCall
		waiting = slices.DeleteFunc(waiting, func(c *bareCall) bool {
			if keys[c.key] {
				return false
			}
			keys[c.key], batch = true, append(batch, c)
			return true
		})
		sendBare(ctx, kv, batch)
	}
}

// sendBare sends a batch as one transaction. If a compare fails, it sends each
// call separately.
func sendBare(ctx context.Context, kv pb.KVClient, batch []*bareCall) {
	all := &pb.TxnRequest{}
	for _, c := range batch {
		all.Compare, all.Success = append(all.Compare, c.req.Compare...), append(all.Success, c.req.Success...)
	}
	resp, err := kv.Txn(ctx, all)
	for i, c := range batch {
		switch {
		case err != nil:
		case resp.Succeeded:
			c.resp = &pb.TxnResponse{Header: resp.Header, Succeeded: true, Responses: resp.Responses[i : i+1]}
		default:
			c.resp, err = kv.Txn(ctx, c.req)
		}
		c.done <- err
	}
}

func (b *bare) start(queues []chan *bareCall, key []byte, req *pb.TxnRequest) *bareCall {
	c := &bareCall{key: string(key), req: req, done: make(chan error, 1)}
	queues[b.ring.MemberOf(key)] <- c
	return c
}

func only(op *pb.RequestOp) *pb.TxnRequest { return &pb.TxnRequest{Success: []*pb.RequestOp{op}} }

// Range implements pb.KVClient.
func (b *bare) Range(_ context.Context, r *pb.RangeRequest, _ ...grpc.CallOption) (*pb.RangeResponse, error) {
	if len(r.RangeEnd) > 0 {
		return nil, errBare
	}
	c := b.start(b.reads, r.Key, only(request.Range(r)))
	if err := <-c.done; err != nil {
		return nil, err
	}
	return c.resp.Responses[0].GetResponseRange(), nil
}

// Put implements pb.KVClient.
func (b *bare) Put(ctx context.Context, r *pb.PutRequest, _ ...grpc.CallOption) (*pb.PutResponse, error) {
	resp, err := b.Txn(ctx, only(request.Put(r)))
	if err != nil {
		return nil, err
	}
	return resp.Responses[0].GetResponsePut(), nil
}

// Txn implements pb.KVClient. It waits only for the first put, as the library
// waits only for a decision, and sends the others afterwards.
func (b *bare) Txn(_ context.Context, r *pb.TxnRequest, _ ...grpc.CallOption) (*pb.TxnResponse, error) {
	other := func(op *pb.RequestOp) bool { return op.GetRequestPut() == nil }
	if len(r.Success) == 0 || len(r.Compare) > 1 || slices.ContainsFunc(r.Success, other) {
		return nil, errBare
	}
	c := b.start(b.writes, r.Success[0].GetRequestPut().Key, &pb.TxnRequest{Compare: r.Compare, Success: r.Success[:1], Failure: r.Failure})
	if err := <-c.done; err != nil || !c.resp.Succeeded {
		return c.resp, err
	}
	for _, op := range r.Success[1:] {
		b.start(b.writes, op.GetRequestPut().Key, only(op))
	}
	return c.resp, nil
}
