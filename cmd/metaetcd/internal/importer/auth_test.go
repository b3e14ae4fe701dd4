package importer_test

import (
	"context"
	"io"
	"os"
	"path/filepath"
	"sync/atomic"
	"testing"

	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/api/v3/authpb"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/server/v3/embed"
	"golang.org/x/crypto/bcrypt"
	"google.golang.org/grpc"

	"github.com/metaetcd/metaetcd"
	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/auth/authstate"
	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/importer"
	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/snapshot"
	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/service"
	"github.com/metaetcd/metaetcd/metaetcdtest"
)

// protectedEtcd returns the URL and a snapshot of an etcd with the users root and
// app. Each one's password is its name with "-secret".
func protectedEtcd(t *testing.T) (url, file string) {
	node := metaetcdtest.Plain(t, metaetcdtest.WithUnsafeNoFsync(), metaetcdtest.WithEtcdConfig(func(cfg *embed.Config) { cfg.BcryptCost = uint(bcrypt.MinCost) }))
	ctx, etcd := t.Context(), node.Client(t)
	_, err := etcd.Put(ctx, "/key", "value")
	require.NoError(t, err)
	for _, name := range []string{"root", "app"} {
		_, err = etcd.RoleAdd(ctx, name)
		require.NoError(t, err)
		_, err = etcd.UserAdd(ctx, name, name+"-secret")
		require.NoError(t, err)
		_, err = etcd.UserGrantRole(ctx, name, name)
		require.NoError(t, err)
	}
	_, err = etcd.RoleGrantPermission(ctx, "app", "\x00", "\x00", clientv3.PermissionType(clientv3.PermRead))
	require.NoError(t, err)
	_, err = etcd.AuthEnable(ctx)
	require.NoError(t, err)

	cfg := clientv3.Config{Endpoints: []string{node.Endpoint()}, Username: "root", Password: "root-secret", Logger: etcd.GetLogger()}
	root, err := clientv3.New(cfg)
	require.NoError(t, err)
	defer func() { _ = root.Close() }()
	stream, err := root.SnapshotWithVersion(ctx)
	require.NoError(t, err)
	content, err := io.ReadAll(stream.Snapshot)
	require.NoError(t, err)
	require.NoError(t, stream.Snapshot.Close())
	file = filepath.Join(t.TempDir(), "snapshot.db")
	require.NoError(t, os.WriteFile(file, content, 0o600))
	return "http://" + node.Endpoint(), file
}

// requireProtected checks that every member has the users and roles of
// protectedEtcd and keeps older releases out. It returns the users whose password
// works.
func requireProtected(t *testing.T, cluster *metaetcdtest.Cluster) (canLogIn []string) {
	t.Helper()
	for _, m := range cluster.Members {
		get := func(key string) []byte {
			resp, err := m.DirectClient(t).Get(t.Context(), key)
			require.NoError(t, err)
			require.Len(t, resp.Kvs, 1)
			return resp.Kvs[0].Value
		}
		topology, err := format.ParseTopology(get(format.KeyTopology))
		require.NoError(t, err)
		require.True(t, topology.NeedsAuth)
		s, err := authstate.Decode(get(format.KeyAuthState))
		require.NoError(t, err)
		require.True(t, s.Enabled)
		require.Len(t, s.Roles, 2)
		require.Len(t, s.Roles[0].KeyPermission, 1)
		require.Equal(t, authpb.Permission_READ, s.Roles[0].KeyPermission[0].PermType)
		require.Empty(t, s.Roles[1].KeyPermission)
		require.Len(t, s.Users, 2)
		canLogIn = nil
		for _, u := range s.Users {
			name := string(u.Name)
			require.Equal(t, []string{name}, u.Roles)
			require.Error(t, bcrypt.CompareHashAndPassword(u.Password, nil))
			if bcrypt.CompareHashAndPassword(u.Password, []byte(name+"-secret")) == nil {
				canLogIn = append(canLogIn, name)
			}
		}
	}
	return canLogIn
}

func TestImportOfUsersAndRoles(t *testing.T) {
	t.Parallel()
	url, file := protectedEtcd(t)

	t.Run("from a running etcd", func(t *testing.T) {
		t.Parallel()
		cluster := metaetcdtest.New(t, 1, metaetcdtest.WithUnsafeNoFsync())
		for want, args := range map[string][]string{
			"does not give their password hashes": {url, "--from-user=root:root-secret"},
			"only be read with the role root":     {url, "--from-user=app:app-secret", "--skip-passwords"},
			"choose one":                          {url, "--skip-passwords", "--skip-auth"},
			"which has the password hashes":       {file, "--skip-passwords"},
		} {
			_, err := importFile(t, cluster, args[0], args[1:]...)
			require.ErrorContains(t, err, want)
		}
		requireUntouched(t, cluster)
		out, err := importFile(t, cluster, url, "--from-user=root:root-secret", "--skip-passwords")
		require.NoError(t, err, out)
		require.Contains(t, out, `only the user "root" keeps its password`)
		require.NotContains(t, out, "secret")
		require.Equal(t, []string{"root"}, requireProtected(t, cluster))
	})

	t.Run("skipped", func(t *testing.T) {
		t.Parallel()
		cluster := metaetcdtest.New(t, 1, metaetcdtest.WithUnsafeNoFsync())
		out, err := importFile(t, cluster, url, "--from-user=app:app-secret", "--skip-auth")
		require.NoError(t, err, out)
		require.Contains(t, out, "will not ask for a login")
		generation, _, err := service.AuthOf(cluster.Client(t)).Load(t.Context(), 0)
		require.NoError(t, err)
		require.Zero(t, generation)
	})

	t.Run("from a file, interrupted at every request", func(t *testing.T) {
		t.Parallel()
		testInterruptedImportOfUsers(t, file)
	})
}

// Whenever the meta cluster can be opened, it has its users.
func testInterruptedImportOfUsers(t *testing.T, file string) {
	source, err := snapshot.Restore(t.Context(), file, snapshot.RestoreOptions{TempDir: t.TempDir()})
	require.NoError(t, err)
	defer func() { require.NoError(t, source.Close()) }()
	var left atomic.Int64
	var stop atomic.Pointer[context.CancelFunc]
	cluster := metaetcdtest.New(t, 2, metaetcdtest.WithUnsafeNoFsync(), metaetcdtest.WithSharding(metaetcd.Sharding{Slots: 8}),
		metaetcdtest.WithClientConfig(func(cfg *clientv3.Config) {
			cfg.DialOptions = append(cfg.DialOptions, grpc.WithChainUnaryInterceptor(
				func(ctx context.Context, method string, req, reply any, cc *grpc.ClientConn, invoke grpc.UnaryInvoker, opts ...grpc.CallOption) error {
					if method == pb.KV_Txn_FullMethodName && left.Add(-1) == 0 {
						defer (*stop.Load())()
					}
					return invoke(ctx, method, req, reply, cc, opts...)
				}))
		}))
	out := &output{}
	cfg := importer.Config{Source: source, Name: "a file", Target: cluster.Config(), Out: out}
	for requests, done := int64(1), false; !done; requests++ {
		ctx, cancel := context.WithCancel(t.Context())
		stop.Store(&cancel)
		left.Store(requests)
		err := importer.Run(ctx, cfg)
		cancel()
		left.Store(0)
		if done = err == nil; !done {
			require.ErrorIs(t, err, context.Canceled)
		}
		if claimed, err := cfg.Target.Members[0].Client.Get(t.Context(), format.KeyImport); err != nil || claimed.Count == 0 {
			require.NoError(t, err)
			continue
		}
		if cli, err := metaetcd.New(t.Context(), cfg.Target); err == nil {
			require.NoError(t, cli.Close())
			require.Equal(t, []string{"app", "root"}, requireProtected(t, cluster))
		} else {
			require.ErrorIs(t, err, metaetcd.ErrNotEmpty)
			require.False(t, done)
		}
		unprotected := cfg
		unprotected.SkipAuth = true
		require.ErrorContains(t, importer.Run(t.Context(), unprotected), "an import from a file with authentication")
	}
	require.NotContains(t, out.String(), "$2")
}
