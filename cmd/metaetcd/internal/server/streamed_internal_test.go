package server

import (
	"bufio"
	"context"
	"fmt"
	"net"
	"net/http"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/gorilla/websocket"
	"github.com/stretchr/testify/require"
	"go.uber.org/zap"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"

	"github.com/metaetcd/metaetcd/internal/fair"
)

// A stream that is not read keeps its response only until another needs the
// budget. Streams that are read get all of theirs, however they came in.
func TestStalledStreamsMakeRoom(t *testing.T) {
	t.Parallel()
	const create = `{"create_request":{"key":"bGFyZ2U="}}` // "large"
	large := &pb.WatchResponse{Events: []*mvccpb.Event{{Kv: &mvccpb.KeyValue{Value: make([]byte, 256<<10)}}}}
	overGRPC := func(port int) func(*testing.T, []string) func() error {
		return func(t *testing.T, urls []string) func() error {
			stream, err := watch(bounded(t), t, dial(t, urls[port]), "large")
			require.NoError(t, err)
			return func() error { return stream.RecvMsg(&pb.WatchResponse{}) }
		}
	}
	for name, open := range map[string]func(*testing.T, []string) (next func() error){
		"direct":      overGRPC(0),
		"behind HTTP": overGRPC(1),
		"websocket": func(t *testing.T, urls []string) func() error {
			socket := dialWebsocket(t, urls[0], nil)
			require.NoError(t, socket.WriteMessage(websocket.TextMessage, []byte(create)))
			return func() error {
				_, _, err := socket.ReadMessage()
				return err
			}
		},
		"JSON": func(t *testing.T, urls []string) func() error {
			via := &http.Transport{TLSClientConfig: clientTLS(), ForceAttemptHTTP2: true}
			t.Cleanup(via.CloseIdleConnections)
			resp, err := (&http.Client{Transport: via}).Post(urls[1]+"/v3/watch", "application/json", strings.NewReader(create))
			require.NoError(t, err)
			t.Cleanup(func() { _ = resp.Body.Close() })
			lines := bufio.NewReader(resp.Body)
			return func() error {
				_, err := lines.ReadBytes('\n')
				return err
			}
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			ended := make(chan struct{}, 2)
			service := &stub{watch: func(stream pb.Watch_WatchServer) {
				for stream.Send(large) == nil {
				}
				ended <- struct{}{}
			}}
			// The budget of streams has room for one response.
			urls := start(t, service, plainAndTLS(t, fmt.Sprint("--max-inflight-response-bytes=", mib))...).URLs()
			stalled := open(t, urls)
			for range 5 {
				require.NoError(t, stalled())
			}
			healthy, err := watch(bounded(t), t, dial(t, urls[0]), "large")
			for err == nil && len(ended) == 0 {
				_, err = healthy.Recv()
			}
			require.NoError(t, err)
			for stalled() == nil {
			}
		})
	}
}

func TestSlowClientKeepsItsConnection(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		b := newStreamBudget(100, rangeStreams{}, fakeLibrary{}, nil, zap.NewNop())
		raw, _ := net.Pipe()
		conn := newClientConn(t.Context(), raw)
		occupy(t, b.bytes, 100)
		ctx, cancel := context.WithCancel(t.Context())
		defer cancel()
		go func() { _, _ = b.take(ctx, fair.Flow{}, 100) }()
		go b.awaitDelivery(conn.open, nil, conn, 100)
		for range 10 {
			conn.sent.Add(window)
			time.Sleep(stallTimeout - time.Second/2)
		}
		require.NoError(t, conn.open.Err())
		time.Sleep(stallTimeout)
		require.Error(t, conn.open.Err())
	})
}
