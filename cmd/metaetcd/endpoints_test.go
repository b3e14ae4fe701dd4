package main

import (
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/client/pkg/v3/transport"
	"go.etcd.io/etcd/server/v3/embed"

	"github.com/metaetcd/metaetcd/internal/testutil/tier"
	"github.com/metaetcd/metaetcd/metaetcdtest"
)

// fails runs a command line that must exit with code 1.
func fails(t *testing.T, args ...string) outcome {
	t.Helper()
	o := call(t, args...)
	require.Equal(t, 1, o.code, "%q\n%s%s", args, o.stdout, o.stderr)
	return o
}

func TestWrongEndpointsAndMissingUser(t *testing.T) {
	t.Parallel()
	cluster := metaetcdtest.New(t, 2, metaetcdtest.WithUnsafeNoFsync())
	require.NoError(t, cluster.Client(t).Close())
	clock, zero, one := urls(cluster.Coordinator), urls(cluster.Members[0]), urls(cluster.Members[1])
	for _, c := range []struct{ coordinator, members, want string }{
		{clock, "member-0=" + one + " member-1=" + zero, `member member-0: ` + one + ` is member "member-1"; member member-1: ` + zero + ` is member "member-0"`},
		{clock, "member-0=" + zero + "," + one + " member-1=" + one, `member member-0: ` + one + ` is member "member-1"`},
		{clock, "member-0=" + zero + " oak=" + one, `member oak: ` + one + ` is member "member-1"`},
		{one, "member-0=" + zero + " member-1=" + clock, `coordinator: ` + one + ` is member "member-1"; member member-1: ` + clock + ` is the coordinator`},
	} {
		args := []string{"member", "list", "--coordinator=" + c.coordinator}
		for m := range strings.FieldsSeq(c.members) {
			args = append(args, "--member="+m)
		}
		o := fails(t, args...)
		require.Empty(t, o.stdout)
		require.Equal(t, "metaetcd: "+c.want+"\n", o.stderr)
	}

	etcd := cluster.Members[1].Client(t)
	_, err := etcd.UserAdd(t.Context(), "root", "secret")
	require.NoError(t, err)
	_, err = etcd.UserGrantRole(t.Context(), "root", "root")
	require.NoError(t, err)
	_, err = etcd.AuthEnable(t.Context())
	require.NoError(t, err)
	o := fails(t, append(flagsOf(cluster), "status")...)
	require.Contains(t, o.stdout, "member-1, "+one+", unauthenticated, ?, ")
	require.Contains(t, o.stderr, "with --user")
	require.NotContains(t, o.stdout, "down")
	require.Contains(t, fails(t, append(flagsOf(cluster), "check")...).stderr, "with --user")
	o = call(t, append(flagsOf(cluster), "member", "list")...)
	require.Zero(t, o.code, o.stderr)
	require.Regexp(t, `^warning: member member-1: \S+ was not verified: .* with --user\n$`, o.stderr)
}

// A server is not down if only the TLS settings are wrong.
func TestWrongTLSSettings(t *testing.T) {
	t.Parallel()
	good, other := makeCertificates(t, t.TempDir()), makeCertificates(t, t.TempDir())
	plain := metaetcdtest.Plain(t, metaetcdtest.WithUnsafeNoFsync()).Endpoint()
	secure := metaetcdtest.Plain(t, metaetcdtest.WithUnsafeNoFsync(), metaetcdtest.WithEtcdConfig(func(cfg *embed.Config) {
		cfg.ListenClientUrls[0].Scheme = "https"
		cfg.ClientTLSInfo = transport.TLSInfo{CertFile: good.cert, KeyFile: good.key, TrustedCAFile: good.ca, ClientCertAuth: true}
	})).Endpoint()
	at := func(url string, flags ...string) []string {
		return slices.Concat([]string{"--coordinator=" + url, "--member=ash=" + url}, flags)
	}
	for _, c := range []struct {
		flags []string
		want  string
	}{
		{at("https://" + secure), "check --cacert"},
		{at("https://"+secure, "--cacert="+other.ca), "check --cacert"},
		{at("https://"+secure, "--cacert="+good.ca), "check --cert and --key"},
		{at("https://"+secure, "--cacert="+good.ca, "--cert="+other.cert, "--key="+other.key), "check --cert and --key"},
		{at("http://" + secure), "begins with https://"},
		{at("https://" + plain), "begins with http://"},
	} {
		o := fails(t, append(c.flags, "status")...)
		require.Equal(t, 2, strings.Count(o.stdout, ", tls-error, ?, "), "%s\n%s", c.flags, o.stdout)
		require.Contains(t, o.stderr, c.want)
	}
	if tier.AtNight() { // it waits for a timeout
		require.Contains(t, fails(t, append(at("https://"+secure, "--dial-timeout=2s"), "member", "list")...).stderr, "check --cacert")
	}
}
