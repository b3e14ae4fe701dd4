package kube_test

import (
	"os"
	"path/filepath"
	"testing"

	"github.com/spf13/pflag"
	"github.com/stretchr/testify/require"

	"github.com/metaetcd/metaetcd"
	"github.com/metaetcd/metaetcd/internal/testutil/tier"
	"github.com/metaetcd/metaetcd/kube"
)

func writeFile(t *testing.T, text string) string {
	t.Helper()
	path := filepath.Join(t.TempDir(), "metaetcd.yaml")
	require.NoError(t, os.WriteFile(path, []byte(text), 0o600))
	return path
}

func TestRejectsEtcdFlags(t *testing.T) {
	tier.Set(t, tier.CI)
	for _, flag := range []string{"--etcd-servers", "--etcd-servers-overrides", "--etcd-cafile", "--etcd-certfile", "--etcd-keyfile"} {
		etcd := newEtcdOptions()
		flags := pflag.NewFlagSet("test", pflag.ContinueOnError)
		etcd.AddFlags(flags)
		require.NoError(t, flags.Parse([]string{flag, "value"}))
		meta := kube.Options{ConfigFile: writeFile(t, "")}
		require.ErrorContains(t, meta.Complete(etcd), flag+" cannot be used")
		_, err := meta.Open(t.Context())
		require.ErrorContains(t, err, "Complete")
		_, err = kube.Open(t.Context(), metaetcd.Config{}, etcd)
		require.ErrorContains(t, err, flag+" cannot be used")
	}
}

func TestSkipsTheServerOfItsOwnFile(t *testing.T) {
	tier.Set(t, tier.CI)
	const own, other = "https://127.0.0.1:23790", "https://127.0.0.1:2379"
	for servers, accepted := range map[string]bool{own: true, other: false, own + "," + other: false} {
		etcd := newEtcdOptions()
		flags := pflag.NewFlagSet("test", pflag.ContinueOnError)
		etcd.AddFlags(flags)
		require.NoError(t, flags.Parse([]string{"--etcd-servers", servers, "--etcd-cafile", "ca.crt"}))
		meta := kube.Options{ConfigFile: writeFile(t, "serve: {listen-client-urls: ['"+own+"']}")}
		err := meta.Complete(etcd)
		if !accepted {
			require.ErrorContains(t, err, "--etcd-servers cannot be used", servers)
			continue
		}
		require.NoError(t, err)
		require.NotContains(t, etcd.StorageConfig.Transport.ServerList, own)
	}
}

func TestRejectsBadFiles(t *testing.T) {
	tier.Set(t, tier.CI)
	missing := kube.Options{ConfigFile: filepath.Join(t.TempDir(), "missing.yaml")}
	require.ErrorIs(t, missing.Complete(newEtcdOptions()), os.ErrNotExist)

	malformed := kube.Options{ConfigFile: writeFile(t, "segments: 3\nmembrs: []\n")}
	require.ErrorContains(t, malformed.Complete(newEtcdOptions()), "line 2")

	incomplete := kube.Options{ConfigFile: writeFile(t, "segments: 3\n")}
	require.NoError(t, incomplete.Complete(newEtcdOptions()))
	_, err := incomplete.Open(t.Context())
	require.ErrorContains(t, err, "coordinator")
}

func TestOpenCanBeRetried(t *testing.T) {
	tier.Set(t, tier.CI)
	etcd := newEtcdOptions()
	for range 2 {
		_, err := kube.Open(t.Context(), metaetcd.Config{}, etcd)
		require.ErrorIs(t, err, metaetcd.ErrConfig)
	}
}

func TestNothingChangesWithoutTheFlag(t *testing.T) {
	tier.Set(t, tier.CI)
	var meta kube.Options
	etcd := newEtcdOptions()
	require.NoError(t, meta.Complete(etcd))
	require.Empty(t, etcd.StorageConfig.Transport.ServerList)
	store, err := meta.Open(t.Context())
	require.NoError(t, err)
	require.Nil(t, store)
	store.ApplyTo(nil)
	require.NoError(t, store.DeferPostStartHooks(nil))
	require.NoError(t, store.Close())
}
