// Package clienttest has the helpers that the suites on real servers share.
package clienttest

import (
	"context"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/metaetcd/metaetcd"
	"github.com/metaetcd/metaetcd/internal/keyspace"
)

// Within returns a context that ends after d, or with the test.
func Within(t testing.TB, d time.Duration) context.Context {
	ctx, cancel := context.WithTimeout(t.Context(), d)
	t.Cleanup(cancel)
	return ctx
}

// Put writes a key and returns the revision. An error fails the test.
func Put(t testing.TB, kv clientv3.KV, key, value string, opts ...clientv3.OpOption) int64 {
	t.Helper()
	resp, err := kv.Put(Within(t, 2*time.Minute), key, value, opts...)
	require.NoError(t, err)
	return resp.Header.Revision
}

// Ring returns the placement of keys on members.
func Ring[M interface{ Name() string }](t testing.TB, members []M, slots int, policy keyspace.Policy) *keyspace.Ring {
	t.Helper()
	var names []string
	for _, m := range members {
		names = append(names, m.Name())
	}
	r, err := keyspace.NewRing(names, slots, policy)
	require.NoError(t, err)
	return r
}

// AsShipped adds the compaction of the files in deploy. No test lasts until their first
// compaction, so package workload compacts too.
func AsShipped(cfg metaetcd.Config) metaetcd.Config {
	cfg.AutoCompaction = metaetcd.AutoCompaction{Period: time.Hour}
	return cfg
}

// WithoutReserve opens a client that can fill a member up to etcd's alarm. It is closed
// when the test ends.
func WithoutReserve(t testing.TB, cfg metaetcd.Config) *metaetcd.Client {
	t.Helper()
	cfg.SpaceReserve = metaetcd.NoSpaceReserve
	client, err := metaetcd.New(t.Context(), cfg)
	require.NoError(t, err)
	t.Cleanup(func() { _ = client.Close() })
	return client
}
