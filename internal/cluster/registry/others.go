package registry

import (
	"bytes"
	"context"
	"slices"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"

	"github.com/metaetcd/metaetcd/internal/etcd/wire"
	"github.com/metaetcd/metaetcd/internal/keyspace"
)

// HasOthers reports whether another process has a record. Unlike Alone, it does not
// depend on this process's own record, which a new process may not have stored yet.
func (r *Registration) HasOthers(ctx context.Context, coordinator pb.KVClient) (bool, error) {
	keys := keyspace.Prefix([]byte(prefix))
	resp, err := coordinator.Range(ctx, &pb.RangeRequest{Key: keys.Key, RangeEnd: keys.End, KeysOnly: true, Limit: 2})
	isOther := func(kv *mvccpb.KeyValue) bool { return !bytes.Equal(kv.Key, r.key) }
	return slices.ContainsFunc(resp.GetKvs(), isOther), wire.WithMember("", err)
}
