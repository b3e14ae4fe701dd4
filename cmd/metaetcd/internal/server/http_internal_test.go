package server

import (
	"context"
	"errors"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/gorilla/websocket"
	"github.com/prometheus/client_golang/prometheus"
	"github.com/stretchr/testify/require"
	"go.uber.org/zap"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/metaetcd/metaetcd"
	"github.com/metaetcd/metaetcd/internal/etcd/wire"
)

func dialWebsocket(t *testing.T, url string, header http.Header) *websocket.Conn {
	t.Helper()
	dialer := websocket.Dialer{TLSClientConfig: clientTLS()}
	conn, _, err := dialer.DialContext(bounded(t), "ws"+strings.TrimPrefix(url, "http")+"/v3/watch", header)
	require.NoError(t, err)
	t.Cleanup(func() { _ = conn.Close() })
	require.NoError(t, conn.NetConn().SetDeadline(time.Now().Add(waitTimeout)))
	return conn
}

func message(t *testing.T, conn *websocket.Conn) string {
	t.Helper()
	_, text, err := conn.ReadMessage()
	require.NoError(t, err)
	return string(text)
}

func TestHTTPSurface(t *testing.T) {
	open := start(t, &stub{}, "--listen-client-urls=http://127.0.0.1:0").URLs()[0]
	require.Contains(t, request(t, nil, http.MethodPost, open+"/v3beta/kv/put", "{}").body, `"7"`)
	require.Empty(t, request(t, nil, http.MethodGet, open+"/version", "").header.Get("Access-Control-Allow-Origin"))
	vars := request(t, nil, http.MethodGet, open+"/debug/vars", "").body
	require.Contains(t, vars, "memstats")
	require.NotContains(t, vars, "cmdline")

	urls := start(t, &stub{}, plainAndTLS(t, "--cors=https://a.example, https://b.example", "--host-whitelist=127.0.0.1", "--enable-grpc-gateway=false")...).URLs()
	for origin, want := range map[string]string{"https://b.example": "https://b.example", "https://c.example": ""} {
		require.Equal(t, want, request(t, nil, http.MethodOptions, urls[0]+"/v3/kv/put", "", "Origin", origin).header.Get("Access-Control-Allow-Origin"))
	}
	require.Equal(t, http.StatusMisdirectedRequest, request(t, nil, http.MethodGet, urls[0]+"/version", "", "Host", "c.example").code)
	require.Equal(t, http.StatusOK, request(t, nil, http.MethodGet, urls[1]+"/version", "", "Host", "c.example").code)
	require.Equal(t, http.StatusNotFound, request(t, nil, http.MethodPost, urls[0]+"/v3/kv/put", "{}").code)
}

func TestHealthEndpoints(t *testing.T) {
	hangs := func(ctx context.Context) error {
		<-ctx.Done()
		return ctx.Err()
	}
	reports := func(errs ...error) func(context.Context) error {
		return func(context.Context) error { return errors.Join(errs...) }
	}
	full, corrupt := wire.WithMember("ash", rpctypes.ErrGRPCNoSpace), wire.WithMember("birch", rpctypes.ErrGRPCCorrupt)
	for name, c := range map[string]struct {
		alive, coordinator, clusters func(context.Context) error
		ok, failing                  string
	}{
		"healthy": {
			healthy, healthy, reports(wire.WithMember("ash", metaetcd.ErrOutdatedServer)),
			"/health /livez /livez/serializable_read /readyz?verbose /readyz/linearizable_read /readyz/serializable_read /readyz/data_corruption /readyz/non_learner", "",
		},
		"member unavailable": {healthy, healthy, hangs, "/livez /readyz /health?serializable=true", "/health /health?exclude=NOSPACE"},
		"coordinator unavailable": {
			healthy, hangs, hangs, "/livez /readyz?exclude=linearizable_read /health?serializable=true", "/health /readyz /readyz/linearizable_read",
		},
		"shut down": {hangs, healthy, healthy, "/livez?exclude=serializable_read", "/livez /readyz /health?serializable=true"},
		"full":      {healthy, healthy, reports(full), "/readyz /health?exclude=NOSPACE", "/health /health?exclude=CORRUPT"},
		"full and corrupt": {
			healthy, healthy, reports(full, corrupt), "/health?exclude=NOSPACE&exclude=CORRUPT /readyz", "/health?exclude=NOSPACE",
		},
		"coordinator corrupt": {
			healthy, healthy, reports(full, wire.WithMember("", rpctypes.ErrGRPCCorrupt)),
			"/livez /readyz?exclude=data_corruption", "/health /readyz",
		},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				probes := &checks{ctx: t.Context(), alive: c.alive, coordinator: c.coordinator, clusters: c.clusters, clientTLS: healthy}
				handler := monitoring(probes, prometheus.NewRegistry(), zap.NewNop())
				for want, paths := range map[int]string{http.StatusOK: c.ok, http.StatusServiceUnavailable: c.failing} {
					for path := range strings.FieldsSeq(paths) {
						for _, method := range []string{http.MethodGet, http.MethodHead} {
							w, begin := httptest.NewRecorder(), time.Now()
							handler.ServeHTTP(w, httptest.NewRequest(method, path, nil))
							require.Equal(t, want, w.Code, "%s: %s", path, w.Body)
							require.True(t, want != http.StatusOK || time.Since(begin) < time.Second, "%s is too slow for a probe", path)
						}
					}
				}
			})
		})
	}
}
