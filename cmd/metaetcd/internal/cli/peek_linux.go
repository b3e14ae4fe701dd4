package cli

import (
	"context"
	"errors"
	"io"
	"os"
	"time"

	"golang.org/x/sys/unix"
)

// peekInterval is the pause between two looks at a stream that is empty.
const peekInterval = 20 * time.Millisecond

// peekStream is peek for a pipe or a socket.
func peekStream(ctx context.Context, f *os.File) ([]byte, error) {
	for {
		next, err := peekNow(int(f.Fd()))
		if !errors.Is(err, unix.EAGAIN) && !errors.Is(err, unix.EINTR) {
			return next, err
		}
		select {
		case <-ctx.Done():
			return nil, nil
		case <-time.After(peekInterval):
		}
	}
}

func peekNow(fd int) ([]byte, error) {
	next := make([]byte, maxAnswerBytes)
	n, _, err := unix.Recvfrom(fd, next, unix.MSG_PEEK|unix.MSG_DONTWAIT)
	if !errors.Is(err, unix.ENOTSOCK) {
		return next[:max(n, 0)], err
	}
	// tee(2) copies from one pipe to another, and consumes nothing.
	r, w, err := os.Pipe()
	if err != nil {
		return nil, err
	}
	defer func() { _ = r.Close() }()
	_, err = unix.Tee(fd, int(w.Fd()), maxAnswerBytes, unix.SPLICE_F_NONBLOCK)
	if err := errors.Join(err, w.Close()); err != nil {
		return nil, err
	}
	return io.ReadAll(r)
}
