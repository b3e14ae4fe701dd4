package server

import (
	"bytes"
	"context"
	"crypto/tls"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"golang.org/x/net/http2"
	"golang.org/x/net/http2/hpack"
)

// The settings are those that each program sends. All requests have gRPC's user agent,
// because a proxy forwards that. On either path, an idle client may ping at will, as on etcd.
func TestTellsGRPCLibrariesFromProxies(t *testing.T) {
	const (
		table, push, streams = http2.SettingHeaderTableSize, http2.SettingEnablePush, http2.SettingMaxConcurrentStreams
		size, frame, headers = http2.SettingInitialWindowSize, http2.SettingMaxFrameSize, http2.SettingMaxHeaderListSize
	)
	type settings = map[http2.SettingID]uint32
	calls := make(chan context.Context, 1)
	url := start(t, &stub{put: func(ctx context.Context) { calls <- ctx }}, plainAndTLS(t)...).URLs()[1]
	for name, c := range map[string]struct {
		settings settings
		direct   bool
	}{
		"grpcio 1.51":    {settings{push: 0, streams: 0, size: 4194303, frame: 4194303, headers: 8192, 0xfe03: 1}, true},
		"grpc-java 1.41": {settings{push: 0, streams: 0, size: 1048576, headers: 8192}, true},
		"grpc-js 1.14":   {settings{size: 65535}, true},
		"HAProxy 2.6":    {settings{push: 0, streams: 100, http2.SettingEnableConnectProtocol: 1}, false},
		"nginx 1.22":     {settings{table: 0, push: 0, size: 2147483647}, false},
	} {
		t.Run(name, func(t *testing.T) {
			frames := openHTTP2(t, url, c.settings)
			writePut(t, frames)
			awaitFrame(t, frames, http2.FrameHeaders, http2.FlagHeadersEndStream)
			require.Equal(t, c.direct, receive(t, calls).Value(pacedBodyKey{}) == nil)
			for range 10 {
				require.NoError(t, frames.WritePing(false, [8]byte{}))
				awaitFrame(t, frames, http2.FramePing, http2.FlagPingAck)
			}
		})
	}
}

// openHTTP2 connects with TLS, sends settings, and widens the connection's window.
func openHTTP2(t *testing.T, url string, values map[http2.SettingID]uint32) *http2.Framer {
	conn, err := tls.Dial("tcp", strings.TrimPrefix(url, "https://"), clientTLS(h2))
	require.NoError(t, err)
	t.Cleanup(func() { _ = conn.Close() })
	require.NoError(t, conn.SetDeadline(time.Now().Add(waitTimeout)))
	_, err = conn.Write([]byte(http2.ClientPreface))
	require.NoError(t, err)
	var settings []http2.Setting
	for id, value := range values {
		settings = append(settings, http2.Setting{ID: id, Val: value})
	}
	frames := http2.NewFramer(conn, conn)
	require.NoError(t, frames.WriteSettings(settings...))
	require.NoError(t, frames.WriteWindowUpdate(0, mib))
	return frames
}

// writePut sends an empty put.
func writePut(t *testing.T, frames *http2.Framer) {
	var headers bytes.Buffer
	encoder := hpack.NewEncoder(&headers)
	for _, field := range [][2]string{
		{":method", "POST"},
		{":scheme", "https"},
		{":authority", "localhost"},
		{":path", "/etcdserverpb.KV/Put"},
		{"content-type", "application/grpc"},
		{"user-agent", "grpc-test"},
	} {
		require.NoError(t, encoder.WriteField(hpack.HeaderField{Name: field[0], Value: field[1]}))
	}
	require.NoError(t, frames.WriteHeaders(http2.HeadersFrameParam{StreamID: 1, BlockFragment: headers.Bytes(), EndHeaders: true}))
	require.NoError(t, frames.WriteData(1, true, make([]byte, 5)))
}

// awaitFrame reads up to a frame with a type and a flag, and acknowledges settings on the way.
func awaitFrame(t *testing.T, frames *http2.Framer, kind http2.FrameType, flag http2.Flags) {
	for {
		frame, err := frames.ReadFrame()
		require.NoError(t, err)
		require.NotEqual(t, http2.FrameGoAway, frame.Header().Type)
		if settings, ok := frame.(*http2.SettingsFrame); ok && !settings.IsAck() {
			require.NoError(t, frames.WriteSettingsAck())
		}
		if frame.Header().Type == kind && frame.Header().Flags.Has(flag) {
			return
		}
	}
}
