package rig

import (
	"bytes"
	"context"
	"io"
	"net"
	"time"

	"google.golang.org/grpc"
)

// Delayed returns an option that holds back what a client receives from an
// endpoint. It asks delay anew for each read.
func Delayed(delay func(endpoint string) time.Duration) grpc.DialOption {
	return grpc.WithContextDialer(func(ctx context.Context, endpoint string) (net.Conn, error) {
		conn, err := new(net.Dialer).DialContext(ctx, "tcp", endpoint)
		if err != nil {
			return nil, err
		}
		r, w := io.Pipe()
		go hold(w, conn, func() time.Duration { return delay(endpoint) })
		return delayedConn{conn, r}, nil
	})
}

type delayedConn struct {
	net.Conn
	held *io.PipeReader
}

func (c delayedConn) Read(p []byte) (int, error) { return c.held.Read(p) }

func (c delayedConn) Close() error {
	_ = c.held.Close() // always nil
	return c.Conn.Close()
}

// hold copies from r to w with a delay, until r fails.
func hold(w *io.PipeWriter, r io.Reader, delay func() time.Duration) {
	type chunk struct {
		due  time.Time
		data []byte
		err  error
	}
	chunks := make(chan chunk, 1<<12)
	go func() {
		defer close(chunks)
		buf := make([]byte, 32<<10)
		for err := error(nil); err == nil; {
			var n int
			n, err = r.Read(buf)
			chunks <- chunk{time.Now().Add(delay()), bytes.Clone(buf[:n]), err}
		}
	}()
	for c := range chunks {
		time.Sleep(time.Until(c.due))
		if _, err := w.Write(c.data); err != nil || c.err != nil {
			w.CloseWithError(c.err)
		}
	}
}
