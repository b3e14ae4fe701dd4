package metaetcd

import (
	"fmt"
	"testing"
	"testing/synctest"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
)

// Deleting the keys of an etcd leaves their history, with the stamps of another
// meta cluster.
func TestHistoryFromBeforeTheCreationIsIgnored(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFleet(t, layout("used"))
		earlier := f.open()
		for i := range 100 {
			_, err := earlier.Put(f.bounded(), "/earlier", fmt.Sprint(i))
			require.NoError(t, err)
		}
		require.NoError(t, earlier.Close())
		_, err := f.etcd("used").Client(nil).DeleteRange(t.Context(), &pb.DeleteRangeRequest{Key: []byte{0}, RangeEnd: []byte{0}})
		require.NoError(t, err)
		f.coordinator.Wipe()

		n := f.open()
		put, err := n.Put(f.bounded(), "/first", "value")
		require.NoError(t, err)
		_, err = n.Put(f.bounded(), "/second", "value")
		require.NoError(t, err)
		got, err := f.open().Get(f.bounded(), "/", clientv3.WithPrefix(), clientv3.WithRev(put.Header.Revision))
		require.NoError(t, err)
		require.Len(t, got.Kvs, 1)
		require.Equal(t, "/first", string(got.Kvs[0].Key))
	})
}
