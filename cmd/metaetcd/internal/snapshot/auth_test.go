package snapshot_test

import (
	"os"
	"testing"

	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/api/v3/authpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"golang.org/x/crypto/bcrypt"

	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/auth/authstate"
	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/snapshot"
	"github.com/metaetcd/metaetcd/internal/service"
	"github.com/metaetcd/metaetcd/metaetcdtest"
)

// An etcd that etcdutl restores from a snapshot takes the same password, and
// Restore finds the same users and roles.
func TestSnapshotKeepsUsersAndRoles(t *testing.T) {
	ctx, cli := t.Context(), metaetcdtest.New(t, 1, metaetcdtest.WithUnsafeNoFsync()).Client(t)
	hash, err := bcrypt.GenerateFromPassword([]byte("secret"), bcrypt.MinCost)
	require.NoError(t, err)
	state := authstate.State{
		Enabled: true, Revision: 9, TokenKey: authstate.NewTokenKey(),
		Users: []*authpb.User{
			{Name: []byte("root"), Password: hash, Roles: []string{"root"}},
			{Name: []byte("app"), Roles: []string{"reader"}, Options: &authpb.UserAddOptions{NoPassword: true}},
		},
		Roles: []*authpb.Role{{Name: []byte("reader"), KeyPermission: []*authpb.Permission{{Key: []byte("/a"), RangeEnd: []byte("/b")}}}},
	}
	encoded, err := state.Encode()
	require.NoError(t, err)
	_, err = service.AuthOf(cli).Swap(ctx, 0, encoded)
	require.NoError(t, err)
	snap, err := snapshot.Take(ctx, cli, service.AuthOf(cli), t.TempDir())
	require.NoError(t, err)
	file := save(t, snap)
	require.NoError(t, snap.Close())

	plain := startEtcd(t, file)
	_, err = plain.Get(ctx, "/a")
	require.ErrorIs(t, err, rpctypes.ErrUserEmpty)
	_, err = plain.Authenticate(ctx, "root", "wrong")
	require.ErrorContains(t, err, "authentication failed")
	_, err = plain.Authenticate(ctx, "root", "secret")
	require.NoError(t, err)

	restored := restore(t, file, false).Auth
	restored.TokenKey = state.TokenKey
	again, err := restored.Encode()
	require.NoError(t, err)
	require.Equal(t, encoded, again)
	content, err := os.ReadFile(file)
	require.NoError(t, err)
	require.NotContains(t, string(content), string(state.TokenKey))

	_, err = service.AuthOf(cli).Swap(ctx, 1, []byte("\xff"))
	require.NoError(t, err)
	_, err = snapshot.Take(ctx, cli, service.AuthOf(cli), t.TempDir())
	require.ErrorContains(t, err, "users and roles", "a snapshot must not leave out what it cannot read")
}
