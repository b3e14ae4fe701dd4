package server

import (
	"strings"
	"testing"
	"testing/synctest"

	"github.com/stretchr/testify/require"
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
