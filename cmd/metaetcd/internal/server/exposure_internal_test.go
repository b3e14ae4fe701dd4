package server

import (
	"context"
	"errors"
	"fmt"
	"math"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"

	"github.com/gorilla/websocket"
	"github.com/prometheus/client_golang/prometheus"
	"github.com/stretchr/testify/require"
	"go.uber.org/zap"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
)

func TestOrigins(t *testing.T) {
	for _, c := range []struct {
		flag, url, origin string
		allowed           bool
	}{
		{"", "http://etcd.example:2379", "", true},
		{"", "http://127.0.0.1:2379", "http://127.0.0.1:2379", true},
		{"", "http://[::1]:2379", "http://[::1]:2379", true},
		{"", "http://localhost:2379", "http://localhost:2379", true},
		{"", "https://etcd.example:2379", "https://etcd.example:2379", true},
		{"", "https://etcd.example", "http://etcd.example", false},
		{"", "http://localhost:2379", "http://localhost:8080", false},
		{"", "http://etcd.example:2379", "http://etcd.example:2379", false},
		{"--host-whitelist=etcd.example", "http://etcd.example:2379", "http://etcd.example:2379", true},
		{"--host-whitelist=etcd.example", "http://etcd.example:2379", "https://a.example", false},
		{"--cors=", "http://127.0.0.1:2379", "https://a.example", false},
		{"--cors=https://a.example", "http://127.0.0.1:2379", "https://a.example", true},
		{"--cors=https://a.example", "http://127.0.0.1:2379", "https://b.example", false},
		{"--cors=*", "http://127.0.0.1:2379", "https://b.example", true},
	} {
		served := false
		handler := parse(t, strings.Fields(c.flag)...).guardAgainstPages(http.HandlerFunc(func(http.ResponseWriter, *http.Request) { served = true }))
		r := httptest.NewRequest(http.MethodPost, c.url+"/v3/kv/put", nil)
		r.Header.Set("Origin", c.origin)
		handler.ServeHTTP(httptest.NewRecorder(), r)
		require.Equal(t, c.allowed, served, c)
	}
}

func TestChecksNameNoKey(t *testing.T) {
	fails := func(context.Context) error {
		return errors.Join(fmt.Errorf("key %q after %q", `a"secret\`, "\nsecret"),
			errors.New(`it is the member "ash"`), errors.New(`connection error: desc = "refused"`))
	}
	handler := monitoring(&checks{ctx: t.Context(), alive: fails, coordinator: fails, clusters: fails, clientTLS: healthy},
		prometheus.NewRegistry(), zap.NewNop())
	for _, path := range []string{"/health", "/health?serializable=true", "/livez", "/readyz", "/readyz/linearizable_read"} {
		w := httptest.NewRecorder()
		handler.ServeHTTP(w, httptest.NewRequest(http.MethodGet, path, nil))
		require.NotContains(t, w.Body.String(), "secret", path)
		require.Regexp(t, `(?s)ash.*refused`, w.Body.String(), path)
	}
}

// A list is the same JSON as with etcd's gateway, whichever way it takes.
func TestJSONOfLists(t *testing.T) {
	var want *pb.RangeResponse
	url := start(t, &stub{list: func(context.Context, *pb.RangeRequest) (*pb.RangeResponse, error) { return want, nil }},
		"--listen-client-urls=http://127.0.0.1:0").URLs()[0]
	for _, valueBytes := range []int{0, 100, smallMessage, maxFrameBytes} {
		want = &pb.RangeResponse{Header: &pb.ResponseHeader{Revision: math.MaxInt64}, More: true, Count: 3}
		want.Kvs = []*mvccpb.KeyValue{{}, {Key: []byte("\xff\""), Value: make([]byte, valueBytes), Lease: -1}, {Version: 1}}
		for _, query := range []string{`{"key":"YQ=="}`, `{"key":"YQ==","range_end":"Yg=="}`} {
			got := request(t, nil, http.MethodPost, url+"/v3/kv/range", query)
			require.Equal(t, "application/json", got.header.Get("Content-Type"))
			require.JSONEq(t, etcdJSON.Format(want), got.body)
		}
	}
	nested := &pb.TxnResponse{Succeeded: true, Responses: []*pb.ResponseOp{
		{Response: &pb.ResponseOp_ResponsePut{ResponsePut: &pb.PutResponse{}}},
		{Response: &pb.ResponseOp_ResponseTxn{ResponseTxn: &pb.TxnResponse{Responses: []*pb.ResponseOp{
			{Response: &pb.ResponseOp_ResponseRange{ResponseRange: want}},
		}}}},
	}}
	w := httptest.NewRecorder()
	require.NoError(t, writeManyKeys(t.Context(), w, nested))
	require.JSONEq(t, etcdJSON.Format(nested), w.Body.String())
}

func TestLongWebsocketMessagesArriveWhole(t *testing.T) {
	event := &pb.WatchResponse{Events: []*mvccpb.Event{{Kv: &mvccpb.KeyValue{Value: make([]byte, maxFrameBytes)}}}}
	url := start(t, &stub{watch: func(stream pb.Watch_WatchServer) {
		_ = stream.Send(event)
		_ = stream.Send(&pb.WatchResponse{Canceled: true})
	}}, "--listen-client-urls=http://127.0.0.1:0").URLs()[0]
	conn := dialWebsocket(t, url, nil)
	require.NoError(t, conn.WriteMessage(websocket.TextMessage, []byte(`{"create_request":{"key":"bGFyZ2U="}}`)))
	require.Contains(t, message(t, conn), "created")
	require.JSONEq(t, `{"result":`+etcdJSON.Format(event)+`}`, message(t, conn))
	require.Contains(t, message(t, conn), "canceled")
}
