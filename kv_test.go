package metaetcd

import (
	"testing"

	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/namespace"
	"google.golang.org/grpc"

	"github.com/metaetcd/metaetcd/internal/testutil/etcdfake"
)

// newOnFakes opens a client on a fake coordinator and one fake member.
func newOnFakes(t *testing.T, opts ...grpc.DialOption) *Client {
	t.Helper()
	dial := func(id uint64) *clientv3.Client {
		cli, stop, err := etcdfake.New(id).Dial(nil, opts...)
		require.NoError(t, err)
		t.Cleanup(stop)
		return cli
	}
	c, err := New(t.Context(), Config{Coordinator: dial(1), Members: []Member{{"ash", dial(2)}}, Sharding: Sharding{Slots: 8}})
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, c.Close()) })
	return c
}

func TestKVFieldCanBePassedOnAndWrapped(t *testing.T) {
	c := newOnFakes(t)
	plain := c.KV
	c.KV = namespace.NewKV(plain, "app/")
	_, err := c.Put(t.Context(), "key", "value")
	require.NoError(t, err)
	resp, err := plain.Get(t.Context(), "app/key")
	require.NoError(t, err)
	require.Len(t, resp.Kvs, 1)
	require.Equal(t, "value", string(resp.Kvs[0].Value))
}
