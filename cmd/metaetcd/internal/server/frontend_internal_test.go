package server

import (
	"bytes"
	"context"
	"crypto/tls"
	"errors"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"golang.org/x/net/http2"
	"golang.org/x/net/http2/hpack"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/peer"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/cli"
)

// The protocols, by their names in ALPN.
const h1, h2 = "http/1.1", "h2"

// Whatever a gRPC library offers, it bypasses the HTTP server unless it may be
// a proxy. Either way, the handler knows of TLS.
func TestServesGRPCLibrariesDirectly(t *testing.T) {
	calls := make(chan context.Context, 1)
	url := start(t, &stub{put: func(ctx context.Context) { calls <- ctx }}, plainAndTLS(t)...).URLs()[1]
	fixedWindows := []grpc.DialOption{grpc.WithStaticStreamWindowSize(16 * mib), grpc.WithStaticConnWindowSize(16 * mib)}
	for conn, direct := range map[*grpc.ClientConn]bool{
		dialWith(t, url, credentials.NewTLS(clientTLS())):                  true,
		dialWith(t, url, credentials.NewTLS(clientTLS(h1))):                true,
		dialWith(t, url, credentials.NewTLS(clientTLS()), fixedWindows...): true,
		dial(t, url):     false,
		dial(t, url, h1): false,
	} {
		require.NoError(t, put(bounded(t), conn))
		ctx := receive(t, calls)
		require.Equal(t, direct, ctx.Value(pacedBodyKey{}) == nil)
		p, _ := peer.FromContext(ctx)
		require.IsType(t, credentials.TLSInfo{}, p.AuthInfo)
	}
}

// An HTTP/2 client that keeps the default settings, as Node's does, is served
// whether its request comes before or after its acknowledgments.
func TestHTTP2WithDefaultSettings(t *testing.T) {
	addr := strings.TrimPrefix(start(t, &stub{}, plainAndTLS(t)...).URLs()[1], "https://")
	var headers bytes.Buffer
	encoder := hpack.NewEncoder(&headers)
	for name, value := range map[string]string{":method": "GET", ":scheme": "https", ":authority": addr, ":path": "/livez"} {
		require.NoError(t, encoder.WriteField(hpack.HeaderField{Name: name, Value: value}))
	}
	for _, eager := range []bool{true, false} {
		conn, err := tls.Dial("tcp", addr, clientTLS(h2))
		require.NoError(t, err)
		require.NoError(t, conn.SetDeadline(time.Now().Add(waitTimeout)))
		_, err = conn.Write([]byte(http2.ClientPreface))
		require.NoError(t, err)
		frames := http2.NewFramer(conn, conn)
		require.NoError(t, frames.WriteSettings())
		get := sync.OnceFunc(func() {
			require.NoError(t, frames.WriteHeaders(http2.HeadersFrameParam{StreamID: 1, BlockFragment: headers.Bytes(), EndHeaders: true, EndStream: true}))
		})
		if eager {
			get()
		}
		var priorities []uint32
		for alive := false; !alive; {
			frame, err := frames.ReadFrame()
			require.NoError(t, err)
			switch f := frame.(type) {
			case *http2.SettingsFrame:
				if !f.IsAck() {
					value, _ := f.Value(http2.SettingNoRFC7540Priorities)
					priorities = append(priorities, value)
					require.NoError(t, frames.WriteSettingsAck())
					get()
				}
			case *http2.DataFrame:
				require.Equal(t, "ok\n", string(f.Data()))
				require.NoError(t, frames.WritePing(false, [8]byte{}))
			case *http2.GoAwayFrame:
				require.FailNow(t, "the server ends the connection", f.ErrCode)
			case *http2.PingFrame:
				alive = true
			}
		}
		// Node ends a connection on which this setting changes.
		require.Equal(t, []uint32{1, 1}, priorities, "the sniffer's setting, and net/http's")
		require.NoError(t, conn.Close())
	}
}

func TestRoutesByRequest(t *testing.T) {
	url := start(t, &stub{}, plainAndTLS(t)...).URLs()[1]
	for _, c := range []struct {
		offered []string
		major   int
	}{{nil, 1}, {[]string{h1}, 1}, {[]string{h2}, 2}, {[]string{h1, h2}, 2}} {
		dials := 0
		via := &http.Transport{ForceAttemptHTTP2: true, DialTLSContext: func(ctx context.Context, network, addr string) (net.Conn, error) {
			dials++
			return (&tls.Dialer{Config: clientTLS(c.offered...)}).DialContext(ctx, network, addr)
		}}
		if c.major == 2 {
			got := request(t, via, http.MethodPost, url+"/etcdserverpb.KV/Put", "\x00\x00\x00\x00\x00", "Content-Type", "application/grpc")
			require.Equal(t, "\x00\x00\x00\x00\x04\x0a\x02\x18\x07", got.body, "a response at revision 7")
		}
		got := request(t, via, http.MethodPost, url+"/v3/kv/put", "{}")
		require.JSONEq(t, `{"header":{"revision":"7"}}`, got.body, c.offered)
		require.Equal(t, c.major, got.major)
		require.Equal(t, http.StatusOK, request(t, via, http.MethodGet, url+"/health", "").code)
		require.Equal(t, 1, dials)
		via.CloseIdleConnections()
	}
}

func TestRequireLeaderReachesServices(t *testing.T) {
	for _, url := range start(t, &stub{}, plainAndTLS(t)...).URLs() {
		ctx, conn := clientv3.WithRequireLeader(bounded(t)), dial(t, url)
		require.ErrorIs(t, put(ctx, conn), rpctypes.ErrGRPCNoLeader)
		_, err := watch(ctx, t, conn, "k")
		require.ErrorIs(t, err, rpctypes.ErrGRPCNoLeader)
		require.Contains(t, request(t, nil, http.MethodPost, url+"/v3/kv/put", "{}", "Grpc-Metadata-Hasleader", "true").body, "no leader")
		require.Contains(t, message(t, dialWebsocket(t, url, http.Header{"Grpc-Metadata-Hasleader": {"true"}})), "no leader")
	}
}

func TestSeparatePorts(t *testing.T) {
	secure := make(chan bool, 1)
	r := start(t, &stub{put: func(ctx context.Context) {
		p, _ := peer.FromContext(ctx)
		_, ok := p.AuthInfo.(credentials.TLSInfo)
		secure <- ok
	}}, append(certificate(t), "--listen-client-urls=https://127.0.0.1:0", "--listen-client-http-urls=https://127.0.0.1:0", "--listen-metrics-urls=http://127.0.0.1:0")...)
	require.Len(t, r.URLs(), 1)
	require.NoError(t, put(bounded(t), dial(t, r.URLs()[0], h1)))
	require.True(t, <-secure)
	web, metrics := r.urlsOf(httpOnly)[0], r.urlsOf(metricsOnly)[0]
	require.Equal(t, http.StatusOK, request(t, nil, http.MethodPost, web+"/v3/kv/put", "{}").code)
	for _, path := range []string{"/metrics", "/health", "/livez", "/readyz"} {
		require.Equal(t, http.StatusOK, request(t, nil, http.MethodGet, metrics+path, "").code, path)
	}
	require.Equal(t, http.StatusNotFound, request(t, nil, http.MethodPost, metrics+"/v3/kv/put", "{}").code)
	require.Error(t, put(bounded(t), dial(t, web)))
	require.Error(t, put(bounded(t), dial(t, metrics)))
}

func TestUnixSockets(t *testing.T) {
	t.Chdir(t.TempDir()) // the path of a socket must be short
	stale, err := net.ListenUnix("unix", &net.UnixAddr{Name: "localhost:2379"})
	require.NoError(t, err)
	stale.SetUnlinkOnClose(false)
	require.NoError(t, stale.Close())
	require.NoError(t, os.WriteFile("data", nil, 0o600))

	r := start(t, &stub{}, append(certificate(t), "--listen-client-urls=unix://localhost:2379,unixs://./secure.sock")...)
	require.Equal(t, []string{"unix://localhost:2379", "unixs://./secure.sock"}, r.URLs())
	for _, taken := range []string{"unix://localhost:2379", "unix://data"} {
		_, err = parse(t, "--listen-client-urls="+taken).Listen()
		require.ErrorContains(t, err, "address already in use")
	}
	for _, url := range r.URLs() {
		require.NoError(t, put(bounded(t), dial(t, url)))
	}
	r.stop(bounded(t))
	left, err := filepath.Glob("*")
	require.NoError(t, err)
	require.Equal(t, []string{"data"}, left)
}

func TestTLSSettings(t *testing.T) {
	negotiate := func(client *tls.Config, flags ...string) (tls.ConnectionState, error) {
		url := start(t, &stub{}, plainAndTLS(t, flags...)...).URLs()[1]
		conn, err := tls.Dial("tcp", strings.TrimPrefix(url, "https://"), client)
		if err != nil {
			return tls.ConnectionState{}, err
		}
		return conn.ConnectionState(), conn.Close()
	}
	_, err := negotiate(&tls.Config{InsecureSkipVerify: true, MaxVersion: tls.VersionTLS12}, "--tls-min-version=TLS1.3")
	require.ErrorContains(t, err, "protocol version")
	state, err := negotiate(clientTLS(), "--tls-max-version=TLS1.2", "--cipher-suites=TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384")
	require.NoError(t, err)
	require.EqualValues(t, tls.VersionTLS12, state.Version)
	require.Equal(t, tls.TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384, state.CipherSuite)
}

func TestBadFlags(t *testing.T) {
	for flags, want := range map[string]string{
		"--tls-min-version=1.2":                             "--tls-min-version: ",
		"--tls-max-version=1.2":                             "--tls-max-version: ",
		"--tls-min-version=TLS1.3 --tls-max-version=TLS1.2": "is above",
		"--cipher-suites=ROT13":                             "--cipher-suites: ",
		"--tls-min-version=TLS1.3 --cipher-suites=TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384": "only TLS1.3",
		"--client-crl-file=crl":                           "need --trusted-ca-file",
		"--client-cert-allowed-hostname=ash":              "need --trusted-ca-file",
		"--listen-metrics-urls=2381":                      `--listen-metrics-urls: "2381" is not a URL`,
		"--listen-metrics-urls=unix://":                   "is not a URL",
		"--listen-metrics-urls=unixs://m.sock":            "needs a certificate",
		"--listen-metrics-urls=http://a:secret@127.0.0.1": "credentials",
		"--advertise-client-urls=a:secret@127.0.0.1":      "is not a URL",
		"--max-connections=0":                             "must be more than 0",
		"--max-queued-requests=-1":                        "must not be negative",
		"--metrics=all":                                   "want basic or extensive",
	} {
		_, err := parse(t, append(strings.Fields(flags), "--listen-client-urls=http://127.0.0.1:0")...).Listen()
		require.ErrorContains(t, err, want, flags)
		require.True(t, cli.IsUsage(err), flags)
		require.NotContains(t, err.Error(), "secret")
	}
}

// Stop does not wait for clients that send nothing, ends watches at once, and
// lets requests finish, however they came in.
func TestStop(t *testing.T) {
	entered, proceed := make(chan struct{}, 4), make(chan struct{})
	r := start(t, &stub{put: func(ctx context.Context) {
		entered <- struct{}{}
		select {
		case <-proceed:
		case <-ctx.Done():
		}
	}}, plainAndTLS(t)...)
	ctx, results, watches := bounded(t), make(chan error, 4), make(chan error, 2)
	for _, url := range r.URLs() {
		_, addr, _ := strings.Cut(url, "://")
		silent, err := net.Dial("tcp", addr)
		require.NoError(t, err)
		t.Cleanup(func() { _ = silent.Close() })
		dialWebsocket(t, url, nil)
		conn := dial(t, url)
		stream, err := watch(ctx, t, conn, "k")
		require.NoError(t, err)
		go func() {
			_, err := stream.Recv()
			watches <- err
		}()
		go func() { results <- put(ctx, conn) }()
		go func() {
			client := &http.Client{Transport: &http.Transport{TLSClientConfig: clientTLS()}}
			resp, err := client.Post(url+"/v3/kv/put", "application/json", strings.NewReader("{}"))
			if err == nil {
				if err = resp.Body.Close(); resp.StatusCode != http.StatusOK {
					err = errors.New(resp.Status)
				}
			}
			results <- err
		}()
		receive(t, entered)
		receive(t, entered)
	}
	stopped := make(chan struct{})
	go func() {
		defer close(stopped)
		r.stop(ctx)
	}()
	for range cap(watches) {
		require.ErrorIs(t, receive(t, watches), rpctypes.ErrGRPCStopped)
	}
	close(proceed)
	for range cap(results) {
		require.NoError(t, receive(t, results))
	}
	receive(t, stopped)
	require.NoError(t, ctx.Err(), "stop waited for its deadline")
}

// At its deadline, Stop ends whatever is left.
func TestStopAtDeadline(t *testing.T) {
	entered := make(chan struct{})
	r := start(t, &stub{put: func(ctx context.Context) {
		entered <- struct{}{}
		<-ctx.Done()
	}}, plainAndTLS(t)...)
	for _, unfinished := range []string{http2.ClientPreface, "GET /health HTTP/1.1\r\n"} {
		conn, err := net.Dial("tcp", strings.TrimPrefix(r.URLs()[0], "http://"))
		require.NoError(t, err)
		t.Cleanup(func() { _ = conn.Close() })
		_, err = conn.Write([]byte(unfinished))
		require.NoError(t, err)
	}
	results := make(chan error, 2)
	for _, url := range r.URLs() {
		conn := dial(t, url)
		go func() { results <- put(t.Context(), conn) }()
		receive(t, entered)
	}
	expired, cancel := context.WithCancel(t.Context())
	cancel()
	stopped := make(chan struct{})
	go func() {
		defer close(stopped)
		r.stop(expired)
	}()
	receive(t, stopped)
	require.Error(t, receive(t, results))
	require.Error(t, receive(t, results))
}
