package metaetcd

import (
	"context"
	"testing"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/namespace"

	"github.com/metaetcd/metaetcd/internal/testutil/etcdfake"
)

func dialFake(t *testing.T, id uint64) *clientv3.Client {
	cli, stop, err := etcdfake.New(id).Dial(nil)
	require.NoError(t, err)
	t.Cleanup(stop)
	return cli
}

// Every function that takes a client refuses one that is not a plain connection.
func TestOnlyPlainClientsAreAccepted(t *testing.T) {
	c := newOnFakes(t)
	for want, change := range map[string]func(cli *clientv3.Client) *clientv3.Client{
		"has no connection": func(cli *clientv3.Client) *clientv3.Client { // as from v3client.New
			inProcess := clientv3.NewCtxClient(t.Context())
			inProcess.KV = cli.KV
			return inProcess
		},
		"has a *namespace.kvPrefix as its KV": func(cli *clientv3.Client) *clientv3.Client {
			cli.KV = namespace.NewKV(cli.KV, "app/")
			return cli
		},
		"has a *namespace.watcherPrefix as its Watcher": func(cli *clientv3.Client) *clientv3.Client {
			cli.Watcher = namespace.NewWatcher(cli.Watcher, "app/")
			return cli
		},
		"has a *namespace.leasePrefix as its Lease": func(cli *clientv3.Client) *clientv3.Client {
			cli.Lease = namespace.NewLease(cli.Lease, "app/")
			return cli
		},
		"KVClient } as its KV": func(cli *clientv3.Client) *clientv3.Client {
			cli.KV = clientv3.NewKVFromKVClient(struct{ pb.KVClient }{clientv3.RetryKVClient(cli)}, cli)
			return cli
		},
	} {
		t.Run(want, func(t *testing.T) {
			ctx, plain, other, odd := t.Context(), dialFake(t, 3), dialFake(t, 4), change(dialFake(t, 5))
			refused := func(err error) {
				t.Helper()
				require.ErrorIs(t, err, ErrConfig)
				require.ErrorContains(t, err, want)
			}
			_, err := New(ctx, Config{Coordinator: plain, Members: []Member{{"ash", odd}}})
			refused(err)
			_, err = New(ctx, Config{Coordinator: odd, Members: []Member{{"ash", plain}}})
			refused(err)
			_, err = ReplaceCoordinator(ctx, Config{Coordinator: plain, Members: []Member{{"ash", other}}}, odd)
			refused(err)
			refused(c.AddMember(ctx, Member{"birch", odd}, Rebalance{}))
			refused(c.UpdateMembers(ctx, Member{"ash", odd}))
			cfg := Config{Dial: func(context.Context, MemberInfo) (*clientv3.Client, error) { return odd, nil }}
			_, err = cfg.engine().Dial(ctx, "birch", nil)
			refused(err)
			require.Error(t, odd.Ctx().Err(), "a dialed client is closed")
		})
	}
}

func TestAClientWithAnInstalledMetaClusterIsPlain(t *testing.T) {
	cli := dialFake(t, 3)
	newOnFakes(t).Install(cli)
	require.NoError(t, checkClient("birch", cli))
}
