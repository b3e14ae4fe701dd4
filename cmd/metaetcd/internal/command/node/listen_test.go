package node

import (
	"fmt"
	"io"
	"os"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"
	"go.uber.org/zap"
)

// flagsWithoutTLS returns the flags of a node whose servers have http:// endpoints on host.
func flagsWithoutTLS(t *testing.T, host string) *nodeFlags {
	config := filepath.Join(t.TempDir(), "metaetcd.yaml")
	text := fmt.Sprintf("coordinator: {endpoints: 'http://%s:12400'}\nmembers: [{name: ash, endpoints: 'http://%[1]s:12410'}]\n", host)
	require.NoError(t, os.WriteFile(config, []byte(text), 0o600))
	return &nodeFlags{config: config, host: host, dir: t.TempDir()}
}

func TestLocalhostListensOnLoopback(t *testing.T) {
	for _, host := range []string{"localhost", "LocalHost", "127.0.0.1"} {
		s, err := flagsWithoutTLS(t, host).site()
		require.NoError(t, err)
		require.Equal(t, "127.0.0.1", s.listenIP, host)
	}
}

func TestServersWithoutTLSNeedAnAddressToListenOn(t *testing.T) {
	f := flagsWithoutTLS(t, "host-1.invalid")
	f.probes = []string{"mistake"} // the next check, so that the node goes no further
	_, err := f.newNode(t.Context(), nil, io.Discard, zap.NewNop())
	require.ErrorContains(t, err, "--listen-ip")

	for _, f.listenIP = range []string{"127.0.0.1", "0.0.0.0"} {
		_, err = f.newNode(t.Context(), nil, io.Discard, zap.NewNop())
		require.ErrorContains(t, err, "--listen-metrics-urls")
	}
}
