package server

import (
	"bytes"
	"io"
	"net"
	"slices"
	"strings"
	"time"

	"golang.org/x/net/http2"
	"golang.org/x/net/http2/hpack"
)

// sniffer reads the start of a connection, and keeps it for the server that
// takes the connection.
type sniffer struct {
	net.Conn
	read bytes.Buffer
}

// Read implements net.Conn. It first returns what the sniffer has read.
func (s *sniffer) Read(p []byte) (int, error) {
	if s.read.Len() > 0 {
		return s.read.Read(p)
	}
	return s.Conn.Read(p)
}

// maxSniffBytes covers a request's headers and a flow control window of data.
const maxSniffBytes = 2 * maxHeaderBytes

func (s *sniffer) recording() io.Reader {
	return io.TeeReader(io.LimitReader(s.Conn, maxSniffBytes), &s.read)
}

// isHTTP2 reports whether the connection begins with the preface of HTTP/2.
func (s *sniffer) isHTTP2() (bool, error) {
	from, buf := s.recording(), make([]byte, len(http2.ClientPreface))
	for s.read.Len() < len(buf) {
		if _, err := from.Read(buf[s.read.Len():]); err != nil {
			return false, err
		}
		if !strings.HasPrefix(http2.ClientPreface, s.read.String()) {
			return false, nil
		}
	}
	return true, nil
}

// isGRPCLibrary reports whether the client of an HTTP/2 connection is a gRPC library,
// as in etcd's Go client, and so sends nothing but gRPC. Serving it directly rather
// than through net/http halves the CPU time of a put. A false result is always safe.
//
// The user agent of the first request decides, but a proxy would forward that
// too. So the connection's settings, which a proxy chooses, must fit as well.
func (s *sniffer) isGRPCLibrary(maxStreams uint32, awaitStart func() error) (bool, error) {
	frames := http2.NewFramer(s.Conn, s.recording())
	frames.SetMaxReadFrameSize(16 << 10) // the protocol's defaults
	frames.ReadMetaHeaders = hpack.NewDecoder(4<<10, nil)
	frames.MaxHeaderListSize = maxHeaderBytes
	first, err := frames.ReadFrame()
	if err != nil {
		return false, err
	}
	settings, ok := first.(*http2.SettingsFrame)
	if !ok {
		return false, nil
	}
	if _, ok := settings.Value(settingTrueBinaryMetadata); ok {
		return true, nil
	}
	if !mayBeOfGRPC(settings) {
		return false, nil
	}
	// gRPC sends no request before it has the server's settings, and until then
	// prefers its other servers.
	if err := awaitStart(); err != nil {
		return false, err
	}
	err = frames.WriteSettings(
		http2.Setting{ID: http2.SettingMaxConcurrentStreams, Val: maxStreams},
		// net/http sends this setting too, and RFC 9218 forbids changing it after the first frame.
		http2.Setting{ID: http2.SettingNoRFC7540Priorities, Val: 1},
	)
	if err != nil {
		return false, err
	}
	var acknowledged, decided, library bool
	for !acknowledged || !decided {
		before := s.read.Len()
		frame, err := frames.ReadFrame()
		if err != nil {
			return false, err
		}
		if settings, ok := frame.(*http2.SettingsFrame); ok && settings.IsAck() && !acknowledged {
			s.read.Truncate(before) // the next server has not sent those settings
			acknowledged = true
			_ = s.SetDeadline(time.Time{}) // a client may be idle for any time
		} else if !decided && frame.Header().Type != http2.FrameWindowUpdate {
			// Any other frame, such as a ping, may need a server's response.
			request, ok := frame.(*http2.MetaHeadersFrame)
			decided, library = true, ok && slices.ContainsFunc(request.Fields, namesGRPC)
		}
	}
	return library, nil
}

// settingTrueBinaryMetadata is an extension of HTTP/2 that only gRPC's C core sends,
// on which the libraries for C++, Python and Ruby build.
const settingTrueBinaryMetadata http2.SettingID = 0xfe03

// mayBeOfGRPC reports whether a client's settings are like the settings of gRPC for
// Java, which allows the server no streams, or for Go and Node, which set only sizes.
// Proxies and HTTP libraries disable push, and allow streams.
func mayBeOfGRPC(settings *http2.SettingsFrame) bool {
	if streams, ok := settings.Value(http2.SettingMaxConcurrentStreams); ok {
		return streams == 0
	}
	for i := range settings.NumSettings() {
		if id := settings.Setting(i).ID; id != http2.SettingInitialWindowSize && id != http2.SettingMaxHeaderListSize {
			return false
		}
	}
	return true
}

func namesGRPC(f hpack.HeaderField) bool {
	return f.Name == "user-agent" && strings.Contains(f.Value, "grpc-")
}
