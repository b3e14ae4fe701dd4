package server

import (
	"net/http"
	"testing"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/collectors"
	"github.com/stretchr/testify/require"
	"go.uber.org/zap"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
)

func startProbes(t *testing.T) (*Options, *Ports) {
	t.Helper()
	o := parse(t, plainAndTLS(t, "--listen-metrics-urls=http://127.0.0.1:0")...)
	ports, err := o.Listen()
	require.NoError(t, err)
	metrics := prometheus.NewRegistry()
	metrics.MustRegister(collectors.NewGoCollector())
	o.AnswerProbes(t.Context(), ports, metrics, zap.NewNop())
	t.Cleanup(func() { _ = ports.Close() })
	return o, ports
}

func TestProbesWhileStarting(t *testing.T) {
	_, ports := startProbes(t)
	for _, url := range append(ports.URLs(), ports.urlsOf(metricsOnly)...) {
		require.Equal(t, http.StatusOK, request(t, nil, http.MethodGet, url+"/livez", "").code)
		require.Contains(t, request(t, nil, http.MethodGet, url+"/metrics", "").body, "go_goroutines")
		for _, path := range []string{"/health", "/readyz", "/readyz?exclude=linearizable_read"} {
			r := request(t, nil, http.MethodGet, url+path, "")
			require.Equal(t, http.StatusServiceUnavailable, r.code, path)
			require.Contains(t, r.body, "waiting for its clusters", path)
		}
	}
}

func TestEarlyClientsWaitForTheStart(t *testing.T) {
	o, ports := startProbes(t)
	ctx, urls, results := bounded(t), ports.URLs(), make(chan error, 4)
	for _, conn := range []*grpc.ClientConn{dial(t, urls[0]), dial(t, urls[1]), dialWith(t, urls[1], credentials.NewTLS(clientTLS()))} {
		go func() { results <- put(ctx, conn) }()
	}
	overJSON := putters(t, urls)["JSON"]
	go func() { results <- overJSON(nil) }()
	require.Equal(t, http.StatusOK, request(t, nil, http.MethodGet, urls[1]+"/livez", "").code)
	require.Empty(t, results)
	serveOn(t, o, ports, &stub{})
	for range cap(results) {
		require.NoError(t, receive(t, results))
	}
	require.Equal(t, http.StatusOK, request(t, nil, http.MethodGet, urls[0]+"/readyz", "").code)
}
