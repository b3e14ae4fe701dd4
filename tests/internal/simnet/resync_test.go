package simnet

import (
	"testing"
	"testing/synctest"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/metaetcd/metaetcd/internal/testutil/tier"
)

func TestMain(m *testing.M) { Main(m) }

// One round brings a watcher up to date, and leaves work for another. etcd's own loop would panic.
func TestWatchersCatchUpInSimulatedTime(t *testing.T) {
	tier.Set(t, tier.CI)
	synctest.Test(t, func(t *testing.T) {
		const revisions = 1100 // A round sends a watcher at most 1,000.
		e := StartEtcd(t, "m0")
		key := []byte("/key")
		for range revisions {
			_, err := e.Server.Put(t.Context(), &pb.PutRequest{Key: key})
			require.NoError(t, err)
		}
		last := e.Server.KV().Rev()
		stream := e.Server.Watchable().NewWatchStream()
		defer stream.Close()
		for _, from := range []int64{1, last} {
			_, err := stream.Watch(t.Context(), 0, key, nil, from)
			require.NoError(t, err)
		}
		for events := 0; events < revisions+1; {
			events += len((<-stream.Chan()).Events)
		}
	})
}
