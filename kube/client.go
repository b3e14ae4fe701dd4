package kube

import (
	"context"
	"errors"
	"fmt"
	"path"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/kubernetes"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/metaetcd/metaetcd"
)

// newClient returns an etcd client that the meta cluster serves. The server
// creates one for each resource, and closes it.
func (s *Store) newClient() (*kubernetes.Client, error) {
	// Each client has a watch stream of its own, so that a progress request
	// reaches only the watches of one resource.
	cli := &kubernetes.Client{Client: s.meta.NewEtcdClient()}
	cli.Kubernetes = cli
	// The server remembers the features of each endpoint, and labels metrics with it.
	cli.SetEndpoints(s.endpoint)
	watches := &watcher{Watcher: cli.Watcher}
	cli.Watcher = watches
	// The errors of the etcd client do not name the cluster, so requests use the
	// metaetcd client's own methods.
	cli.KV = kv{s.meta.KV, s, watches}
	cli.Lease = lease{cli.Lease, s}
	return cli, nil
}

// kv is the KV interface of the server's clients.
type kv struct {
	clientv3.KV
	store   *Store
	watcher *watcher
}

// Get reports the store's readiness for the health key, which the server's
// checks read. Otherwise they would fail with the key's member.
func (k kv) Get(ctx context.Context, key string, opts ...clientv3.OpOption) (*clientv3.GetResponse, error) {
	if len(opts) == 0 && key == path.Join(k.store.prefix, "health") {
		if err := k.store.ready(ctx); err != nil {
			return nil, err
		}
		return &clientv3.GetResponse{Header: &pb.ResponseHeader{Revision: k.store.meta.ClosedRevision()}}, nil
	}
	resp, err := k.KV.Get(ctx, key, opts...)
	if errors.Is(err, rpctypes.ErrCompacted) {
		return nil, rpctypes.ErrCompacted // the server compares it with ==
	}
	if err == nil {
		k.watcher.advanceCache(ctx, key, resp.Header.Revision)
	}
	return resp, k.store.explain(ctx, err)
}

// Txn implements clientv3.KV. The server writes only through transactions.
func (k kv) Txn(ctx context.Context) clientv3.Txn { return txn{ctx, k.KV.Txn(ctx), k.store} }

// txn is a transaction of the server.
type txn struct {
	ctx   context.Context
	next  clientv3.Txn
	store *Store
}

// If implements clientv3.Txn.
func (t txn) If(cs ...clientv3.Cmp) clientv3.Txn { return txn{t.ctx, t.next.If(cs...), t.store} }

// Then implements clientv3.Txn.
func (t txn) Then(ops ...clientv3.Op) clientv3.Txn { return txn{t.ctx, t.next.Then(ops...), t.store} }

// Else implements clientv3.Txn.
func (t txn) Else(ops ...clientv3.Op) clientv3.Txn { return txn{t.ctx, t.next.Else(ops...), t.store} }

// Commit implements clientv3.Txn.
func (t txn) Commit() (*clientv3.TxnResponse, error) {
	resp, err := t.next.Commit()
	if exceedsTransport(err) {
		// The server retries a large write without managedFields, but only if it gets
		// exactly this error, or the error for its own etcd client's size limit.
		return nil, rpctypes.ErrRequestTooLarge
	}
	return resp, t.store.explain(t.ctx, err)
}

// exceedsTransport reports whether gRPC or a proxy has rejected a write for its
// size. etcd's own errors with that code, such as "no space", are EtcdErrors.
func exceedsTransport(err error) bool {
	return status.Code(err) == codes.ResourceExhausted && !errors.As(err, new(rpctypes.EtcdError))
}

// explain adds the clusters' current problems to a timeout error that names no
// cluster, such as the timeout of a queued write. The server has already responded
// to its client by then, so the health check delays only the log entry.
func (s *Store) explain(ctx context.Context, err error) error {
	if !errors.Is(err, context.DeadlineExceeded) || errors.As(err, new(*metaetcd.MemberError)) {
		return err
	}
	if problems := s.health.check(ctx); problems != nil {
		return fmt.Errorf("%w (%s)", err, problems.Error())
	}
	return err
}

// lease is the Lease interface of the server's clients.
type lease struct {
	clientv3.Lease
	store *Store
}

// Grant is the only method that the server calls.
func (l lease) Grant(ctx context.Context, ttl int64) (*clientv3.LeaseGrantResponse, error) {
	resp, err := l.store.meta.Grant(ctx, ttl)
	return resp, l.store.explain(ctx, err)
}
