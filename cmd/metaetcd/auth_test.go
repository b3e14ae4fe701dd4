package main

import (
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	"google.golang.org/grpc/metadata"

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/metaetcd/metaetcd/internal/testutil/tier"
	"github.com/metaetcd/metaetcd/metaetcdtest"
)

// TestUsersAndRoles manages users with a stock etcdctl, through two servers.
func TestUsersAndRoles(t *testing.T) {
	tier.Set(t, tier.CI)
	t.Parallel()
	cluster := metaetcdtest.New(t, 2, metaetcdtest.WithUnsafeNoFsync())
	certs := makeCertificates(t, t.TempDir()) // the common name is metaetcd
	plain := append([]string{"serve", "--bcrypt-cost=4", "--listen-client-urls=http://127.0.0.1:0"}, flagsOf(cluster)...)
	secure := append([]string{
		"serve", "--listen-client-urls=https://127.0.0.1:0", "--cert-file=" + certs.cert, "--key-file=" + certs.key, "--trusted-ca-file=" + certs.ca,
	}, flagsOf(cluster)...)
	first, second := startServing(t, plain...), startServing(t, append(secure, "--client-cert-auth")...)
	withCertificate := []string{"--cacert=" + certs.ca, "--cert=" + certs.cert, "--key=" + certs.key}
	a, b := newEtcdctl(t, first.url), newEtcdctl(t, second.url, withCertificate...)
	run := func(ctl etcdctl, args string) string {
		t.Helper()
		return ctl.run(strings.Fields(args)...)
	}
	fails := func(ctl etcdctl, args, want string) {
		t.Helper()
		out, err := ctl.try("", strings.Fields(args)...)
		require.Error(t, err, args)
		require.Contains(t, out, want)
	}

	fails(a, "auth enable", "root user does not exist")
	run(a, "user add root:secret")
	run(b, "user grant-role root root")
	run(a, "role add app")
	run(b, "role grant-permission --prefix app readwrite /app/")
	run(a, "user add ann:one")
	run(b, "user grant-role ann app")
	run(b, "auth enable")
	fails(a, "get /app/1", "user name is empty")
	require.Contains(t, run(a, "auth status"), "Authentication Status: true")
	require.Equal(t, "ann\nroot\n", run(b, "--user=root:secret user list"))
	require.Contains(t, run(a, "--user=ann:one role get app"), "[/app/, /app0)")
	run(a, "--user=ann:one put /app/1 x")
	run(a, "--user=ann:one lock /app/lock true")
	fails(b, "--user=ann:one put /other x", "permission denied")

	// A certificate is a login only with --client-cert-auth.
	fails(b, "get /app/1", "permission denied")
	run(a, "--user=root:secret user add metaetcd --no-password")
	run(a, "--user=root:secret user grant-role metaetcd app")
	require.Equal(t, "/app/1\nx\n", run(b, "get /app/1"))
	fails(newEtcdctl(t, startServing(t, secure...).url, withCertificate...), "get /app/1", "user name is empty")
	run(a, "--user=root:secret user revoke-role metaetcd app")
	fails(b, "get /app/1", "permission denied")

	// A token outlives its server, and the coordinator's data.
	login, err := dial(t, first.url).Authenticate(t.Context(), "ann", "one")
	require.NoError(t, err)
	first.stop()
	cluster.Coordinator.Stop()
	cluster.Coordinator.Wipe()
	cluster.Coordinator.Start()
	restarted := dial(t, startServing(t, plain...).url)
	ann := metadata.AppendToOutgoingContext(t.Context(), "token", login.Token)
	got, err := restarted.Get(ann, "/app/", clientv3.WithPrefix())
	require.NoError(t, err)
	require.Len(t, got.Kvs, 1)

	out, err := b.try("two\n", "--user=root:secret", "user", "passwd", "ann", "--interactive=false")
	require.NoError(t, err, out)
	_, err = restarted.Get(ann, "/app/1")
	require.ErrorContains(t, err, "invalid auth token")
	fails(b, "--user=ann:one get /app/1", "authentication failed")
	run(b, "--user=ann:two get /app/1")

	run(b, "--user=root:secret auth disable")
	_, err = restarted.Put(t.Context(), "/other", "x")
	require.NoError(t, err)
}
