package metaetcdtest_test

import (
	"fmt"
	"io"
	"regexp"
	"testing"

	"github.com/stretchr/testify/require"
	"go.uber.org/zap"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/metaetcd/metaetcd/metaetcdtest"
)

func ExampleWithSecurity() {
	t := newExample()
	defer t.end()
	cluster := metaetcdtest.New(t, 1, metaetcdtest.WithSecurity(), metaetcdtest.WithUnsafeNoFsync())
	cli := cluster.Client(t)

	put, err := cli.Put(ctx, "/k", "v")
	t.check(err)
	_, err = cli.Compact(ctx, put.Header.Revision)
	t.check(err)

	_, err = cluster.Config().Members[0].Client.UserList(ctx)
	fmt.Println(err)
	// Output: etcdserver: permission denied
}

func ExampleNode_TLS() {
	t := newExample()
	defer t.end()
	n := metaetcdtest.Plain(t, metaetcdtest.WithSecurity(), metaetcdtest.WithUnsafeNoFsync())

	cli, err := clientv3.New(clientv3.Config{Endpoints: n.Endpoints(), TLS: n.TLS()})
	t.check(err)
	defer cli.Close()
	put, err := cli.Put(ctx, "k", "v")
	t.check(err)
	fmt.Println(put.Header.Revision)
	// Output: 2
}

func ExampleNode_Certificate() {
	t := newExample()
	defer t.end()
	n := metaetcdtest.Plain(t, metaetcdtest.WithSecurity(), metaetcdtest.WithUnsafeNoFsync())

	stranger, err := n.Certificate("stranger").ClientConfig()
	t.check(err)
	cli, err := clientv3.New(clientv3.Config{Endpoints: n.Endpoints(), TLS: stranger, Logger: zap.NewNop()})
	t.check(err)
	defer cli.Close()
	_, err = cli.Get(ctx, "k")
	fmt.Println(err)
	// Output: etcdserver: permission denied
}

func TestSecurityFromTheEnvironment(t *testing.T) {
	t.Setenv("METAETCDTEST_SECURE", "1")
	require.NotNil(t, metaetcdtest.New(t, 1, metaetcdtest.WithUnsafeNoFsync()).Spare().TLS())
	require.Nil(t, metaetcdtest.Plain(t, metaetcdtest.WithUnsafeNoFsync()).TLS())
}

func TestProcessesStaySecure(t *testing.T) {
	n := metaetcdtest.Plain(t, metaetcdtest.WithSecurity(), metaetcdtest.WithProcesses(), metaetcdtest.WithUnsafeNoFsync())
	dial := func(cfg clientv3.Config) *clientv3.Client {
		cfg.Endpoints, cfg.Logger = n.Endpoints(), zap.NewNop()
		cli, err := clientv3.New(cfg)
		require.NoError(t, err)
		t.Cleanup(func() { _ = cli.Close() })
		return cli
	}
	for _, whileStopped := range []func(){func() {}, n.Wipe} {
		n.Stop()
		whileStopped()
		n.Start()
		require.Zero(t, n.Leader())

		_, err := n.Client(t).UserList(t.Context())
		require.NoError(t, err)
		_, err = dial(clientv3.Config{TLS: n.TLS()}).UserList(t.Context())
		require.ErrorIs(t, err, rpctypes.ErrPermissionDenied)
		_, err = dial(clientv3.Config{TLS: n.TLS(), Username: "root", Password: "secret"}).UserList(t.Context())
		require.NoError(t, err)

		anonymous := n.TLS()
		anonymous.GetClientCertificate = nil
		kv := pb.NewKVClient(dial(clientv3.Config{TLS: anonymous}).ActiveConnection())
		_, err = kv.Range(t.Context(), &pb.RangeRequest{Key: []byte("k")})
		require.Equal(t, codes.Unavailable, status.Code(err), "%v", err)
	}
}

// With etcd's default cost, each password takes seconds under the race detector.
func TestPasswordsHaveTheLowestCost(t *testing.T) {
	t.Parallel()
	for name, opts := range map[string][]metaetcdtest.Option{"embedded": nil, "process": {metaetcdtest.WithProcesses()}} {
		t.Run(name, func(t *testing.T) {
			cli := metaetcdtest.Plain(t, append(opts, metaetcdtest.WithUnsafeNoFsync())...).Client(t)
			_, err := cli.UserAdd(t.Context(), "ann", "secret")
			require.NoError(t, err)

			// No request returns a hash, but a snapshot has it. "$2a$10$…" has the cost 10.
			snapshot, err := cli.SnapshotWithVersion(t.Context())
			require.NoError(t, err)
			database, err := io.ReadAll(snapshot.Snapshot)
			require.NoError(t, err)
			require.NoError(t, snapshot.Snapshot.Close())
			require.Equal(t, "$2a$04$", string(regexp.MustCompile(`\$2a\$\d\d\$`).Find(database)))
		})
	}
}
