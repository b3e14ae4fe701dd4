package damage

import (
	"context"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/status"
)

type recordsOnlyKey struct{}

// RecordsOnly marks the requests of a context as concerning no user keys. They
// reach a member with foreign writes as long as its records are in order. So such a
// member does not keep the clock from being rebuilt for the others.
func RecordsOnly(ctx context.Context) context.Context {
	return context.WithValue(ctx, recordsOnlyKey{}, true)
}

// ForRecords returns a KV service whose reads and transactions are RecordsOnly.
func ForRecords(kv pb.KVClient) pb.KVClient { return recordsKV{kv} }

type recordsKV struct{ pb.KVClient }

// Range implements pb.KVClient.
func (k recordsKV) Range(ctx context.Context, r *pb.RangeRequest, opts ...grpc.CallOption) (*pb.RangeResponse, error) {
	return k.KVClient.Range(RecordsOnly(ctx), r, opts...)
}

// Txn implements pb.KVClient.
func (k recordsKV) Txn(ctx context.Context, r *pb.TxnRequest, opts ...grpc.CallOption) (*pb.TxnResponse, error) {
	return k.KVClient.Txn(RecordsOnly(ctx), r, opts...)
}

// KV returns the member's KV service behind a gate. Requests fail as those to an
// unavailable member while it is damaged. Otherwise they wait for Verify, and until
// ready is closed, which may be nil.
func (g *Guard) KV(kv pb.KVClient, ready <-chan struct{}) pb.KVClient { return gatedKV{kv, g, ready} }

type gatedKV struct {
	pb.KVClient
	guard *Guard
	ready <-chan struct{}
}

// Range implements pb.KVClient.
func (k gatedKV) Range(ctx context.Context, r *pb.RangeRequest, opts ...grpc.CallOption) (*pb.RangeResponse, error) {
	return pass(ctx, k, k.KVClient.Range, r, opts)
}

// Txn implements pb.KVClient.
func (k gatedKV) Txn(ctx context.Context, r *pb.TxnRequest, opts ...grpc.CallOption) (*pb.TxnResponse, error) {
	return pass(ctx, k, k.KVClient.Txn, r, opts)
}

// Compact implements pb.KVClient.
func (k gatedKV) Compact(
	ctx context.Context, r *pb.CompactionRequest, opts ...grpc.CallOption,
) (*pb.CompactionResponse, error) {
	return pass(ctx, k, k.KVClient.Compact, r, opts)
}

func pass[Req, Resp any](
	ctx context.Context, k gatedKV, send func(context.Context, Req, ...grpc.CallOption) (*Resp, error),
	req Req, opts []grpc.CallOption,
) (*Resp, error) {
	g := k.guard
	if err := g.await(ctx, k.ready); err != nil {
		return nil, err
	}
	if !isClosed(g.verified) && !recordsOnly(ctx) {
		if err := g.await(ctx, g.verified); err != nil {
			return nil, err
		}
	}
	// Other damage is left to the connections, which notice when it ends.
	switch d := g.Damage(); {
	case !d.Lasting():
	case !recordsOnly(ctx):
		return nil, d.Refusal()
	case d.Kind == BadRecords: // They may have changed since the connection was admitted.
		if err := k.examine(ctx); err != nil {
			return nil, err
		}
	}
	resp, err := send(ctx, req, opts...)
	g.Observe(err)
	return resp, err
}

// examine fails unless the member's records are in order.
func (k gatedKV) examine(ctx context.Context) error {
	wrong, err := k.guard.examine(ctx, readerOf(k.KVClient))
	if wrong != nil {
		return wrong
	}
	return err
}

func recordsOnly(ctx context.Context) bool { return ctx.Value(recordsOnlyKey{}) != nil }

// await waits until done is closed or nil. It fails if the member is damaged first.
func (g *Guard) await(ctx context.Context, done <-chan struct{}) error {
	for done != nil && !isClosed(done) {
		harmed := g.UntilNewDamage()
		if d := g.Damage(); d != nil {
			return d.Refusal()
		}
		select {
		case <-done:
		case <-harmed.Done():
		case <-ctx.Done():
			return status.FromContextError(ctx.Err()).Err()
		}
	}
	return nil
}

func isClosed(c <-chan struct{}) bool {
	select {
	case <-c:
		return true
	default:
		return false
	}
}
