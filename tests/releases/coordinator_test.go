package releases_test

import (
	"testing"

	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/metaetcd/metaetcd"
	"github.com/metaetcd/metaetcd/internal/testutil/tier"
	"github.com/metaetcd/metaetcd/tests/internal/release"
)

// A process of 0.3 cannot follow a new coordinator. It stops, and works again
// once it is started with the new endpoints.
func TestReplacedCoordinatorBesideARelease(t *testing.T) {
	tier.Set(t, tier.Long)
	s := newSite(t, 0)
	today, binary := s.Client(t), release.Export(t, release.V0_3).Program(t, "testdata/proxy")
	old, next := s.startProxy(binary), s.Spare()
	lease, err := old.Grant(s.ctx, 600)
	require.NoError(t, err)
	_, err = old.Put(s.ctx, "k", "before", clientv3.WithLease(lease.ID))
	require.NoError(t, err)

	_, err = metaetcd.ReplaceCoordinator(s.ctx, s.Config(), next.Client(t))
	require.NoError(t, err)
	_, err = today.Put(s.ctx, "k", "after", clientv3.WithIgnoreLease())
	require.NoError(t, err)
	_, err = old.Get(s.ctx, "k")
	require.ErrorContains(t, err, "another etcd cluster than the recorded one")

	first := s.Coordinator
	s.Coordinator = next
	restarted := s.startProxy(binary)
	s.Coordinator = first
	resp, err := restarted.Get(s.ctx, "k")
	require.NoError(t, err)
	require.Equal(t, "after", string(resp.Kvs[0].Value))
	_, err = restarted.KeepAliveOnce(s.ctx, lease.ID)
	require.NoError(t, err)
	_, err = restarted.Put(s.ctx, "k", "again")
	require.NoError(t, err)
}
