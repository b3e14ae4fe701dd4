package server

import (
	"net/http"
	"os"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestHTTPShowsNoPassword(t *testing.T) {
	url := start(t, &stub{}, "--listen-client-urls=http://127.0.0.1:0", "--enable-pprof").URLs()[0]
	require.Equal(t, os.Args[0], request(t, nil, http.MethodGet, url+"/debug/pprof/cmdline", "").body, "the arguments may have a password")

	for _, path := range []string{"/v3/auth/authenticate", "/v3/auth/user/add", "/v3/auth/user/changepw"} {
		got := request(t, nil, http.MethodPost, url+path, `{"name": "ann", "password": 20481024}`)
		require.Equal(t, http.StatusBadRequest, got.code)
		require.NotContains(t, got.body, "20481024")
		for _, valid := range []string{"", `{"name": "ann", "password": "20481024"}`} {
			require.Equal(t, http.StatusNotImplemented, request(t, nil, http.MethodPost, url+path, valid).code, "the stub has no Auth service")
		}
	}
}
