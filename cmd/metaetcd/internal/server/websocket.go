package server

import (
	"bytes"
	"context"
	"io"
	"net/http"
	"sync"
	"time"

	"github.com/gorilla/websocket"
)

// closeTimeout limits the wait for a client to confirm the end of a websocket.
const closeTimeout = 5 * time.Second

// serveWebsocket presents a websocket to post as a POST request. The client's
// messages are the lines of its body, and each line of the response is sent as
// a message. etcd's wsproxy does the same, but reads a message of any size into
// memory.
func serveWebsocket(w http.ResponseWriter, r *http.Request, post http.HandlerFunc) {
	upgrader := websocket.Upgrader{
		Subprotocols: []string{"Bearer"},
		CheckOrigin:  func(*http.Request) bool { return true }, // guardAgainstPages has checked it
	}
	conn, err := upgrader.Upgrade(w, r, nil)
	if err != nil {
		return // Upgrade has responded
	}
	defer func() { _ = conn.Close() }()
	ctx, cancel := context.WithCancel(r.Context())
	defer cancel()
	body, messages := io.Pipe()
	var reading sync.WaitGroup
	reading.Go(func() {
		copyMessages(messages, conn)
		cancel()
		_ = messages.Close()
	})
	request := r.Clone(ctx)
	request.Method, request.Body, request.ContentLength = http.MethodPost, body, -1
	if token := websocketToken(r); token != "" {
		request.Header.Set("Authorization", "Bearer "+token)
	}
	response := &messageWriter{conn: conn, header: http.Header{}}
	post(response, request)
	response.Flush()

	// Closing a connection with unread data would destroy the last response.
	_ = messages.Close()
	deadline := time.Now().Add(closeTimeout)
	_ = conn.WriteControl(websocket.CloseMessage,
		websocket.FormatCloseMessage(websocket.CloseNormalClosure, ""), deadline)
	_ = conn.NetConn().SetReadDeadline(deadline)
	reading.Wait()
}

// copyMessages writes each message as a line, until the websocket ends. If w
// fails, it discards the messages.
func copyMessages(w io.Writer, conn *websocket.Conn) {
	for {
		_, message, err := conn.NextReader()
		if err != nil {
			return
		}
		_, _ = io.Copy(w, message)
		_, _ = io.WriteString(w, "\n")
	}
}

// websocketToken returns the token of a browser, which cannot set headers on a
// websocket.
func websocketToken(r *http.Request) string {
	if cookie, err := r.Cookie("token"); err == nil {
		return cookie.Value
	}
	if offered := websocket.Subprotocols(r); len(offered) == 2 && offered[0] == "Bearer" {
		return offered[1]
	}
	return ""
}

// maxFrameBytes is the size up to which a message is one frame, which the simplest
// clients expect. A longer one is sent while it is written.
const maxFrameBytes = 4 << 20

// messageWriter is a response that sends a message for each line. The gateway
// flushes after each line.
type messageWriter struct {
	conn   *websocket.Conn
	header http.Header
	line   []byte
	long   io.WriteCloser // the message that is being sent, if it exceeds maxFrameBytes
	err    error
}

// Header implements http.ResponseWriter.
func (m *messageWriter) Header() http.Header { return m.header }

// WriteHeader implements http.ResponseWriter.
func (*messageWriter) WriteHeader(int) {}

// Write implements http.ResponseWriter.
func (m *messageWriter) Write(p []byte) (int, error) {
	if m.err == nil && m.long == nil && len(m.line)+len(p) > maxFrameBytes {
		if m.long, m.err = m.conn.NextWriter(websocket.TextMessage); m.err == nil {
			_, m.err = m.long.Write(m.line)
		}
		m.line = nil
	}
	switch {
	case m.err != nil:
		return 0, m.err
	case m.long != nil:
		_, m.err = m.long.Write(bytes.TrimSuffix(p, []byte("\n")))
	default:
		m.line = append(m.line, p...)
	}
	return len(p), m.err
}

// SetReadDeadline implements the method that http.ResponseController looks for.
func (m *messageWriter) SetReadDeadline(t time.Time) error {
	return m.conn.NetConn().SetReadDeadline(t)
}

// Flush implements http.Flusher.
func (m *messageWriter) Flush() {
	if m.long != nil && m.err == nil {
		m.err = m.long.Close()
	}
	m.long = nil
	if line := bytes.TrimSpace(m.line); len(line) > 0 && m.err == nil {
		m.err = m.conn.WriteMessage(websocket.TextMessage, line)
	}
	m.line = nil
}
