package main

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/metaetcd/metaetcd"
	"github.com/metaetcd/metaetcd/internal/cluster/configfile"
	"github.com/metaetcd/metaetcd/internal/testutil/tier"
	"github.com/metaetcd/metaetcd/metaetcdtest"
)

// With a certificate and a password, the password says who the client is,
// whenever the login becomes possible.
func TestPasswordBesideACertificate(t *testing.T) {
	t.Parallel()
	ctx := bounded(t)
	cluster := metaetcdtest.New(t, 1, metaetcdtest.WithSecurity(), metaetcdtest.WithUnsafeNoFsync())
	member := cluster.Members[0]
	credentials := func(commonName, user string) configfile.Credentials {
		files := member.Certificate(commonName)
		return configfile.Credentials{CACert: files.TrustedCAFile, Cert: files.CertFile, Key: files.KeyFile, User: user}
	}
	dial := func(timeout time.Duration, commonName, user string) *clientv3.Client {
		to := configfile.Cluster{Endpoints: member.Endpoints(), Credentials: credentials(commonName, user)}
		cli, err := configfile.Dialer{LoginTimeout: timeout}.Dial(ctx, to)
		require.NoError(t, err)
		t.Cleanup(func() { _ = cli.Close() })
		return cli
	}

	// The linked kube-apiserver defers every login.
	files := member.Certificate("stranger")
	cfg := metaetcd.ConnConfig{
		Credentials: metaetcd.Credentials{
			CAFile: files.TrustedCAFile, CertFile: files.CertFile, KeyFile: files.KeyFile, Username: "metaetcd", Password: "secret",
		},
		Coordinator: metaetcd.ClusterConfig{Endpoints: cluster.Coordinator.Endpoints()},
		Members:     []metaetcd.ClusterConfig{{Name: "ash", Endpoints: member.Endpoints()}},
	}
	meta, err := metaetcd.ConnectConfig(ctx, &cfg)
	require.NoError(t, err)
	_, err = meta.Put(ctx, "k", "v")
	require.NoError(t, err)
	require.NoError(t, meta.Close())

	_, err = dial(0, "root", "metaetcd:secret").UserList(ctx)
	require.ErrorIs(t, err, rpctypes.ErrPermissionDenied, "the client has acted as root")
	_, err = dial(0, "root", "metaetcd:wrong").Get(ctx, "k")
	require.ErrorIs(t, err, rpctypes.ErrAuthFailed)

	_, err = member.Client(t).AuthDisable(ctx)
	require.NoError(t, err)
	early := dial(waitTimeout, "stranger", "metaetcd:secret")
	_, err = early.Get(ctx, "k")
	require.NoError(t, err)
	_, err = member.Client(t).AuthEnable(ctx)
	require.NoError(t, err)
	_, err = early.Get(ctx, "k")
	require.NoError(t, err, "auth was enabled after the first login")
}

// A member that was down when serve started accepts it afterwards.
func TestServeLogsInToAMemberThatWasDown(t *testing.T) {
	tier.Set(t, tier.Long)
	cluster := metaetcdtest.New(t, 2, metaetcdtest.WithSecurity(), metaetcdtest.WithUnsafeNoFsync())
	files := cluster.Coordinator.Certificate("stranger")
	args := []string{
		"--coordinator=https://" + cluster.Coordinator.Endpoint(), "--user=metaetcd:secret",
		"--cacert=" + files.TrustedCAFile, "--cert=" + files.CertFile, "--key=" + files.KeyFile,
	}
	for _, m := range cluster.Members {
		args = append(args, "--member="+m.Name()+"=https://"+m.Endpoint())
	}
	serve := append([]string{"serve", "--listen-client-urls=http://127.0.0.1:0"}, args...)
	startServing(t, serve...).stop()

	cluster.Members[1].Stop()
	server := startServing(t, serve...)
	cluster.Members[1].Start()
	_, err := dial(t, server.url).Get(bounded(t), "/", clientv3.WithPrefix()) // reads all members
	require.NoError(t, err)
	succeed(t, append([]string{"status"}, args...)...)
	succeed(t, append([]string{"check"}, args...)...)
}
