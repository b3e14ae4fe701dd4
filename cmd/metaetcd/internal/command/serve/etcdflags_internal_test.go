package serve

import (
	"flag"
	"io"
	"os"
	"path/filepath"
	"slices"
	"testing"

	"github.com/spf13/pflag"
	"github.com/stretchr/testify/require"

	"go.etcd.io/etcd/server/v3/embed"

	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/cli"
)

// serve knows every flag of etcd, and takes it in the same form.
func TestKnowsEveryEtcdFlag(t *testing.T) {
	etcd := flag.NewFlagSet("", flag.ContinueOnError)
	embed.NewConfig().AddFlags(etcd)
	for _, name := range []string{"config-file", "discovery-fallback", "initial-cluster-state", "v2-deprecation"} { // etcd's main adds these
		etcd.String(name, "", "")
	}
	fs := pflag.NewFlagSet("", pflag.ContinueOnError)
	c := newCommand(fs)
	etcd.VisitAll(func(theirs *flag.Flag) {
		ours := fs.Lookup(theirs.Name)
		require.NotNil(t, ours, theirs.Name)
		_, isSwitch := theirs.Value.(interface{ IsBoolFlag() bool })
		require.Equal(t, isSwitch, ours.NoOptDefVal != "", theirs.Name)
		_, other := ours.Value.(*otherFlag)
		require.NotEqual(t, other, slices.Contains(c.etcd.shared, theirs.Name), "%s in the environment", theirs.Name)
	})
	for _, name := range sharedFlags {
		require.NotNil(t, etcd.Lookup(name), name)
	}
}

func TestRejectsFlagsOfMembers(t *testing.T) {
	file := filepath.Join(t.TempDir(), "metaetcd.yaml")
	require.NoError(t, os.WriteFile(file, []byte("serve:\n  quota-backend-bytes: 1\n"), 0o600))
	for arg, want := range map[string]string{
		"--data-dir=/var/lib/etcd":             "--data-dir belongs on the etcd servers of the members",
		"--discovery-password=secret":          "--discovery-password belongs on",
		"--experimental-initial-corrupt-check": "--initial-corrupt-check belongs on",
		"--auto-tls":                           "give --cert-file",
		"--config=" + file:                     "--quota-backend-bytes belongs on",
	} {
		cmd := Command()
		cmd.SetArgs([]string{"--listen-client-urls=http://127.0.0.1:0", "--logger=zap", "--enable-v2=false", arg})
		cmd.SetOut(io.Discard)
		cmd.SetErr(io.Discard)
		err := cmd.ExecuteContext(t.Context())
		require.ErrorContains(t, err, want)
		require.True(t, cli.IsUsage(err))
		require.NotContains(t, err.Error(), "secret")
	}
}

func TestEtcdVariables(t *testing.T) {
	t.Setenv("ETCD_TRUSTED_CA_FILE", "ca.pem")
	t.Setenv("ETCD_NAME", "from the environment")
	t.Setenv("ETCD_EXPERIMENTAL_ENABLE_DISTRIBUTED_TRACING", "true")
	t.Setenv("ETCD_DATA_DIR", "/var/lib/etcd")
	t.Setenv("ETCD_LOGGER", "zap")
	fs := pflag.NewFlagSet("", pflag.ContinueOnError)
	c := newCommand(fs)
	require.NoError(t, fs.Parse([]string{"--name=ash"}))
	warnings, err := c.etcd.apply()
	require.NoError(t, err)
	require.Len(t, warnings, 1)
	require.Contains(t, warnings[0], "ETCD_DATA_DIR, which belongs on the etcd servers of the members")
	for name, want := range map[string]string{"trusted-ca-file": "ca.pem", "name": "ash", "enable-distributed-tracing": "true"} {
		require.Equal(t, want, fs.Lookup(name).Value.String())
	}
	t.Setenv("ETCD_MAX_REQUEST_BYTES", "much")
	_, err = c.etcd.apply()
	require.ErrorContains(t, err, "ETCD_MAX_REQUEST_BYTES is not a valid value")
}
