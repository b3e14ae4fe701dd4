package main

import (
	"bufio"
	"context"
	"encoding/base64"
	"encoding/json"
	"io"
	"net/http"
	"strings"
	"testing"

	"github.com/prometheus/common/expfmt"
	"github.com/prometheus/common/model"
	"github.com/stretchr/testify/require"
)

// post sends JSON to the gateway and returns the response, or the first message
// of a stream.
func post(ctx context.Context, t *testing.T, url, body string) (status int, result map[string]any) {
	t.Helper()
	req, err := http.NewRequestWithContext(ctx, http.MethodPost, url, strings.NewReader(body))
	require.NoError(t, err)
	resp, err := http.DefaultClient.Do(req)
	require.NoError(t, err)
	defer func() { _ = resp.Body.Close() }()
	require.NoError(t, json.NewDecoder(resp.Body).Decode(&result))
	return resp.StatusCode, result
}

func get(t *testing.T, url string) (status int, body string) {
	t.Helper()
	resp, err := http.Get(url)
	require.NoError(t, err)
	defer func() { _ = resp.Body.Close() }()
	text, err := io.ReadAll(resp.Body)
	require.NoError(t, err)
	return resp.StatusCode, string(text)
}

func encoded(s string) string { return base64.StdEncoding.EncodeToString([]byte(s)) }

// web tests a server's HTTP endpoints.
func web(t *testing.T, url string) {
	t.Run("gateway", func(t *testing.T) {
		key, value := encoded("/json"), encoded("yes")
		status, put := post(t.Context(), t, url+"/v3/kv/put", `{"key":"`+key+`","value":"`+value+`"}`)
		require.Equal(t, http.StatusOK, status)
		_, got := post(t.Context(), t, url+"/v3/kv/range", `{"key":"`+key+`"}`)
		require.Equal(t, value, got["kvs"].([]any)[0].(map[string]any)["value"])
		_, txn := post(t.Context(), t, url+"/v3/kv/txn", `{"compare":[{"key":"`+key+`","target":"VERSION","version":"1"}],"success":[{"request_delete_range":{"key":"`+key+`"}}]}`)
		require.Equal(t, true, txn["succeeded"])
		status, refused := post(t.Context(), t, url+"/v3/kv/range", `{"key":"`+key+`","revision":"1000000"}`)
		require.Equal(t, http.StatusBadRequest, status)
		require.Contains(t, refused["message"], "required revision is a future revision")

		ctx, cancel := context.WithCancel(t.Context())
		defer cancel()
		from := put["header"].(map[string]any)["revision"].(string)
		req, err := http.NewRequestWithContext(ctx, http.MethodPost, url+"/v3/watch", strings.NewReader(`{"create_request":{"key":"`+key+`","start_revision":"`+from+`"}}`))
		require.NoError(t, err)
		resp, err := http.DefaultClient.Do(req)
		require.NoError(t, err)
		defer func() { _ = resp.Body.Close() }()
		lines := bufio.NewScanner(resp.Body)
		require.True(t, lines.Scan())
		require.Contains(t, lines.Text(), `"created":true`)
		require.True(t, lines.Scan())
		require.Contains(t, lines.Text(), value)

		_, locked := post(t.Context(), t, url+"/v3/lock/lock", `{"name":"`+encoded("gate")+`"}`)
		status, _ = post(t.Context(), t, url+"/v3/lock/unlock", `{"key":"`+locked["key"].(string)+`"}`)
		require.Equal(t, http.StatusOK, status)
		_, status3 := post(t.Context(), t, url+"/v3/maintenance/status", `{}`)
		require.Equal(t, status3["leader"], status3["header"].(map[string]any)["member_id"])
	})
	t.Run("health and version", func(t *testing.T) {
		for path, want := range map[string]string{
			"/health": `{"health":"true","reason":""}`, "/health?serializable=true": `"true"`, "/livez": "ok\n", "/readyz": "ok\n", "/version": `"etcdserver":"3.`,
		} {
			status, body := get(t, url+path)
			require.Equal(t, http.StatusOK, status, body)
			require.Contains(t, body, want)
		}
		status, _ := get(t, url+"/debug/pprof/")
		require.Equal(t, http.StatusNotFound, status)
	})
	t.Run("metrics", func(t *testing.T) {
		status, body := get(t, url+"/metrics")
		require.Equal(t, http.StatusOK, status)
		parser := expfmt.NewTextParser(model.UTF8Validation)
		families, err := parser.TextToMetricFamilies(strings.NewReader(body))
		require.NoError(t, err)
		for _, name := range []string{"metaetcd_closed_revision", "metaetcd_request_duration_seconds", "grpc_server_handled_total", "process_resident_memory_bytes"} {
			require.Contains(t, families, name)
		}
		require.Positive(t, families["metaetcd_closed_revision"].Metric[0].GetGauge().GetValue())
	})
}
