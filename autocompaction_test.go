package metaetcd

import (
	"errors"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/metaetcd/metaetcd/internal/testutil/etcdfake"
)

func TestNewStartsAutoCompaction(t *testing.T) {
	dial := func(id uint64) *clientv3.Client {
		cli, stop, err := etcdfake.New(id).Dial(nil)
		require.NoError(t, err)
		t.Cleanup(stop)
		return cli
	}
	c, err := New(t.Context(), Config{
		Coordinator: dial(1), Members: []Member{{Name: "ash", Client: dial(2)}}, Sharding: Sharding{Slots: 8},
		AutoCompaction: AutoCompaction{Period: time.Millisecond},
	})
	require.NoError(t, err)
	defer func() { require.NoError(t, c.Close()) }()
	old, err := c.Put(t.Context(), "key", "old")
	require.NoError(t, err)
	_, err = c.Put(t.Context(), "key", "new")
	require.NoError(t, err)
	require.Eventually(t, func() bool {
		_, err := c.Get(t.Context(), "key", clientv3.WithRev(old.Header.Revision))
		return errors.Is(err, rpctypes.ErrCompacted)
	}, 20*time.Second, 5*time.Millisecond)
}
