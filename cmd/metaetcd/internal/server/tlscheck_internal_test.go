package server

import (
	"crypto/tls"
	"os"
	"strings"
	"testing"
	"testing/synctest"

	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/client/pkg/v3/tlsutil"
	"go.etcd.io/etcd/client/pkg/v3/transport"
)

func TestTLSCheck(t *testing.T) {
	check := func(flags ...string) error {
		o := parse(t, append(flags, "--listen-client-urls=https://127.0.0.1:0")...)
		ports, err := o.Listen()
		require.NoError(t, err)
		defer func() { _ = ports.Close() }()
		return o.tlsCheck(ports)(t.Context())
	}
	var expired []string
	synctest.Test(t, func(*testing.T) { expired = certificate(t) }) // its time begins in 2000
	valid := certificate(t)
	require.NoError(t, check(valid...))
	require.NoError(t, check(append(valid, "--tls-max-version=TLS1.2")...))
	require.ErrorContains(t, check(expired...), "has expired")
	require.ErrorContains(t, check(append(valid, strings.Replace(expired[0], "cert-file", "trusted-ca-file", 1))...), "valid now")
	forRSA := "--cipher-suites=TLS_ECDHE_RSA_WITH_AES_256_GCM_SHA384"
	require.ErrorContains(t, check(append(valid, "--tls-max-version=TLS1.2", forRSA)...), "no cipher suite")
}

func TestByteOrderMarks(t *testing.T) {
	own := parse(t, certificate(t)...).tls
	text, err := os.ReadFile(own.CertFile)
	require.NoError(t, err)
	marked := own.CertFile + ".marked"
	require.NoError(t, os.WriteFile(marked, append([]byte("\ufeff"), text...), 0o600))
	want, err := tlsutil.NewCertPool([]string{own.CertFile})
	require.NoError(t, err)

	first, err := tlsConfig(transport.TLSInfo{CertFile: own.CertFile, KeyFile: own.KeyFile, TrustedCAFile: marked})
	require.NoError(t, err)
	cfg, err := first.GetConfigForClient(nil)
	require.NoError(t, err)
	require.True(t, want.Equal(cfg.ClientCAs))
	require.Equal(t, tls.RequireAndVerifyClientCert, cfg.ClientAuth)
	require.NoError(t, checkTrust(marked))

	_, err = tlsConfig(transport.TLSInfo{CertFile: marked, KeyFile: own.KeyFile})
	require.ErrorContains(t, err, marked+" has a byte order mark")
}
