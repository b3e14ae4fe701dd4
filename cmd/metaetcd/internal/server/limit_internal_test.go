package server

import (
	"bytes"
	"context"
	"io"
	"net"
	"net/http"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/gorilla/websocket"
	"github.com/stretchr/testify/require"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
)

func TestRequestQueue(t *testing.T) {
	for _, c := range []struct {
		flags                   string
		sent, running, rejected int
	}{
		{"", 6000, 5000, 0},
		{"--max-concurrent-requests=2 --max-queued-requests=3", 9, 2, 4},
	} {
		o := parse(t, strings.Fields(c.flags)...)
		synctest.Test(t, func(t *testing.T) {
			l := newLimits(o, fakeLibrary{}, nil)
			for range 2 { // the first round leaves nothing behind
				var running atomic.Int64
				proceed, results := make(chan struct{}), make(chan error, c.sent)
				for range c.sent {
					go func() {
						_, err := l.unary(t.Context(), &pb.PutRequest{Value: make([]byte, 100)}, &grpc.UnaryServerInfo{FullMethod: pb.KV_Put_FullMethodName},
							func(context.Context, any) (any, error) {
								running.Add(1)
								<-proceed
								return nil, nil
							})
						results <- err
					}()
				}
				synctest.Wait()
				require.EqualValues(t, c.running, running.Load())
				require.Len(t, results, c.rejected)
				for range c.rejected {
					require.ErrorIs(t, <-results, rpctypes.ErrGRPCRequestTooManyRequests)
				}
				done, err := l.admit(t.Context(), pb.Maintenance_Status_FullMethodName, 0)
				require.NoError(t, err)
				done()
				close(proceed)
				for range c.sent - c.rejected {
					require.NoError(t, <-results)
				}
			}
		})
	}
}

func TestQueuedRequestExpires(t *testing.T) {
	o := parse(t, "--max-concurrent-requests=1", "--max-queued-requests=1")
	synctest.Test(t, func(t *testing.T) {
		l := newLimits(o, fakeLibrary{}, nil)
		_, err := l.admit(t.Context(), pb.KV_Put_FullMethodName, 0)
		require.NoError(t, err)
		for range 2 {
			ctx, cancel := context.WithTimeout(t.Context(), time.Second)
			_, err = l.admit(ctx, pb.KV_Put_FullMethodName, 0)
			cancel()
			require.Equal(t, codes.DeadlineExceeded, status.Code(err))
		}
	})
}

func TestStreamLimit(t *testing.T) {
	urls := start(t, &stub{}, plainAndTLS(t, "--max-open-streams=2")...).URLs()
	for _, want := range []error{nil, rpctypes.ErrGRPCRequestTooManyRequests} {
		for _, url := range urls {
			_, err := watch(bounded(t), t, dial(t, url), "k")
			require.ErrorIs(t, err, want)
		}
	}
	require.Contains(t, message(t, dialWebsocket(t, urls[0], nil)), "too many requests")
}

func TestConnectionLimit(t *testing.T) {
	url := start(t, &stub{}, "--listen-client-urls=http://127.0.0.1:0", "--max-connections=1").URLs()[0]
	first, err := net.Dial("tcp", strings.TrimPrefix(url, "http://"))
	require.NoError(t, err)
	second := dial(t, url)
	ctx, cancel := context.WithTimeout(t.Context(), 100*time.Millisecond)
	defer cancel()
	require.Equal(t, codes.DeadlineExceeded, status.Code(put(ctx, second)))
	require.NoError(t, first.Close())
	require.NoError(t, put(bounded(t), second))
}

func TestSizeLimits(t *testing.T) {
	const tooLarge, opening = "request is too large", `{"create_request":{"key":"`
	huge := strings.Repeat("A", overhead+100_000)
	for _, url := range start(t, &stub{}, plainAndTLS(t, "--max-request-bytes=1000")...).URLs() {
		conn := dial(t, url)
		_, err := pb.NewKVClient(conn).Put(bounded(t), &pb.PutRequest{Value: make([]byte, 1001)})
		require.ErrorIs(t, err, rpctypes.ErrGRPCRequestTooLarge)
		_, err = watch(bounded(t), t, conn, huge)
		require.Equal(t, codes.ResourceExhausted, status.Code(err))

		require.Error(t, put(metadata.AppendToOutgoingContext(bounded(t), "x", huge[:maxHeaderBytes+1000]), conn))
		require.Equal(t, http.StatusRequestHeaderFieldsTooLarge, request(t, nil, http.MethodHead, url+"/version", "", "X", huge[:maxHeaderBytes+10_000]).code)

		require.Contains(t, request(t, nil, http.MethodPost, url+"/v3/kv/put", `{"value":"`+huge+`"}`).body, tooLarge)
		require.Contains(t, request(t, nil, http.MethodPost, url+"/v3/watch", opening+huge+`"}}`).body, tooLarge)

		for _, messages := range [][]string{{opening + huge + `"}}`}, {"[", `"` + huge[:overhead/2] + `",`, `"` + huge[:overhead] + `",`}} {
			socket := dialWebsocket(t, url, nil)
			for range 3 { // together they exceed the limit
				require.NoError(t, socket.WriteMessage(websocket.TextMessage, []byte(opening+huge[:overhead/2]+`"}}`)))
				require.JSONEq(t, `{"result":{"created":true}}`, message(t, socket))
			}
			for _, m := range messages {
				require.NoError(t, socket.WriteMessage(websocket.TextMessage, []byte(m)))
			}
			require.Contains(t, message(t, socket), tooLarge)
			_, _, err = socket.ReadMessage()
			require.True(t, websocket.IsCloseError(err, websocket.CloseNormalClosure), err)
		}
	}
}

func TestPacedBody(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		body := newPacedBody(t.Context(), io.NopCloser(strings.NewReader("abcdefgh")))
		var read bytes.Buffer
		go func() { _, _ = io.Copy(struct{ io.Writer }{&read}, body) }()
		for _, want := range []string{"", "abc", "abcd"} {
			body.allow(len(want) - read.Len())
			synctest.Wait()
			require.Equal(t, want, read.String())
		}
		require.NoError(t, body.Close())
	})
}

// A client cannot send without bound to a handler that does not read.
func TestFlowControl(t *testing.T) {
	for _, url := range start(t, &stub{}, plainAndTLS(t)...).URLs() {
		conn := dial(t, url)
		ctx, cancel := context.WithCancel(bounded(t))
		stream, err := watch(ctx, t, conn, "stall")
		require.NoError(t, err)
		const flood = 64
		large, sent := create(strings.Repeat("k", 1<<20)), 0
		for stalled := time.AfterFunc(200*time.Millisecond, cancel); sent < flood && stream.Send(large) == nil; sent++ {
			stalled.Reset(200 * time.Millisecond)
		}
		cancel()
		require.Less(t, sent, flood)
		require.NoError(t, put(bounded(t), conn))
	}
}
