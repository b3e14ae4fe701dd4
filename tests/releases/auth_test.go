package releases_test

import (
	"context"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/metaetcd/metaetcd/internal/service"
	"github.com/metaetcd/metaetcd/metaetcdtest"
)

const anyPort = "--listen-client-urls=http://127.0.0.1:0"

// The released serve checks no users. It may run while users are added, but stops
// serving before authentication is enabled, and does not start again.
func testAuthExcludesTheRelease(t *testing.T, released string) {
	s := newSite(t, 0)
	today := s.Client(t)
	old := s.serve(s.command(released, "serve"))
	watch := old.Watch(s.ctx, "key", clientv3.WithCreatedNotify())
	require.True(t, (<-watch).Created)

	_, err := service.AuthOf(today).Swap(s.ctx, 0, []byte("users"))
	require.NoError(t, err)
	_, err = old.Put(s.ctx, "key", "public")
	require.NoError(t, err)
	require.Len(t, (<-watch).Events, 1)

	require.NoError(t, service.AuthOf(today).ExcludeOldReleases(s.ctx))
	_, err = today.Put(s.ctx, "key", "private")
	require.NoError(t, err)
	ctx, cancel := context.WithTimeout(s.ctx, 300*time.Millisecond)
	defer cancel()
	_, err = old.Get(ctx, "key")
	require.Error(t, err)
	select {
	case <-old.ended:
	case <-s.ctx.Done():
		t.Fatal("the released serve keeps running")
	}
	require.NoError(t, old.Close())
	for resp := range watch {
		require.Empty(t, resp.Events)
	}
	fails(t, s.command(released, "serve", anyPort), "malformed record")

	// The members keep it out even if the coordinator has lost its data.
	require.NoError(t, today.Close())
	_, err = s.Coordinator.DirectClient(t).Delete(s.ctx, "\x00", clientv3.WithFromKey())
	require.NoError(t, err)
	fails(t, s.command(released, "serve", anyPort), "format")
}

// The release can neither serve nor take over an import with authentication.
func testImportWithAuthExcludesTheRelease(t *testing.T, today, released string) {
	s, node := newSite(t, 0), metaetcdtest.Plain(t, metaetcdtest.WithUnsafeNoFsync())
	source := node.DirectClient(t)
	_, err := source.UserAdd(s.ctx, "root", "secret")
	require.NoError(t, err)
	_, err = source.UserGrantRole(s.ctx, "root", "root")
	require.NoError(t, err)
	_, err = source.AuthEnable(s.ctx)
	require.NoError(t, err)
	from := []string{"--from=http://" + node.Endpoint(), "--from-user=root:secret"}

	require.True(t, s.killAtNextWrite(s.command(today, "import", append(from, "--skip-passwords")...), map[string]bool{}))
	fails(t, s.command(released, "import", from...), "with authentication")
	succeeds(t, s.command(today, "import", append(from, "--skip-passwords")...))
	fails(t, s.command(released, "serve", anyPort), "needs_auth_support")
	succeeds(t, s.command(today, "check"))
}
