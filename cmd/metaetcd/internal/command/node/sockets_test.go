package node

import (
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	"go.uber.org/zap"
)

func TestWhichServersCanSeparateHTTP(t *testing.T) {
	tooLong := filepath.Join(t.TempDir(), strings.Repeat("x", 200))
	require.NoError(t, os.Mkdir(tooLong, 0o700))
	separates := func(endpoint string, flags ...string) bool {
		s := &server{
			cluster:  &cluster{name: "ash", Endpoints: []string{endpoint}},
			node:     &node{site: &site{dir: tooLong}},
			settings: append([]string{"--enable-grpc-gateway=false"}, flags...),
			lg:       zap.NewNop(),
		}
		defer s.placeHTTPSocket()()
		return s.httpSocket != ""
	}
	require.True(t, separates("https://a:1"))
	require.False(t, separates("http://a:1"))
	require.False(t, separates("https://a:1", "--enable-grpc-gateway=true"))
	require.False(t, separates("https://a:1", "--client-crl-file=revoked.crl"))
	t.Setenv("TMPDIR", tooLong)
	require.False(t, separates("https://a:1"), "the server must start without a socket")
}
