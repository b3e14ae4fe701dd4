package kube

import (
	"errors"
	"os"
	"os/exec"
	"testing"

	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/client/v3/kubernetes"
	"k8s.io/apiserver/pkg/server/options"
	"k8s.io/apiserver/pkg/storage/storagebackend"
	"k8s.io/apiserver/pkg/storage/storagebackend/factory"

	"github.com/metaetcd/metaetcd"
	"github.com/metaetcd/metaetcd/internal/testutil/tier"
)

// If upstream renames its variable, go:linkname silently declares a new one.
// The hook cannot be removed again, so the test needs a fresh process.
func TestOpenFailsWithoutTheHook(t *testing.T) {
	tier.Set(t, tier.CI)
	const child = "METAETCD_WITHOUT_HOOK"
	if os.Getenv(child) == "" {
		cmd := exec.CommandContext(t.Context(), os.Args[0], "-test.v", "-test.timeout=1m", "-test.run=^"+t.Name()+"$")
		cmd.Env = append(os.Environ(), child+"=1")
		out, err := cmd.CombinedOutput()
		require.NoError(t, err, string(out))
		require.Contains(t, string(out), "--- PASS: "+t.Name())
		return
	}
	Hook = new(func(storagebackend.TransportConfig) (*kubernetes.Client, error))
	_, err := Open(t.Context(), metaetcd.Config{}, &options.EtcdOptions{})
	require.ErrorIs(t, err, ErrNoHook)
	_, _, err = Route(nil)
	require.ErrorIs(t, err, ErrNoHook)
}

func TestRoutesAreIndependent(t *testing.T) {
	tier.Set(t, tier.CI)
	dial := func(transport storagebackend.TransportConfig) error {
		_, err := factory.CreateProber(storagebackend.Config{Transport: transport})
		return err
	}
	to := func(endpoint string) storagebackend.TransportConfig {
		return storagebackend.TransportConfig{ServerList: []string{endpoint}}
	}
	errFirst, errSecond := errors.New("first"), errors.New("second")
	first, removeFirst, err := Route(func() (*kubernetes.Client, error) { return nil, errFirst })
	require.NoError(t, err)
	second, removeSecond, err := Route(func() (*kubernetes.Client, error) { return nil, errSecond })
	require.NoError(t, err)
	defer removeSecond()
	require.ErrorIs(t, dial(to(first)), errFirst)
	removeFirst()
	require.ErrorIs(t, dial(to(first)), metaetcd.ErrClosed)
	require.ErrorIs(t, dial(to(second)), errSecond)

	// Upstream's function reads the certificate before it dials.
	plain := to("unix://" + t.TempDir() + "/etcd.sock")
	plain.TrustedCAFile = t.TempDir() + "/missing.crt"
	require.ErrorIs(t, dial(plain), os.ErrNotExist)
}
