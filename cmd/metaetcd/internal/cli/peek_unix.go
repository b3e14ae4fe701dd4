//go:build unix

package cli

import (
	"context"
	"os"
	"time"

	"golang.org/x/sys/unix"

	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// peekInterval is the pause between two looks at a stream.
const peekInterval = 20 * time.Millisecond

// peekStream is peek for a pipe or a socket. Without tee, it must consume the
// first bytes of a pipe, because input of any length may be a no, as from `yes n`.
func peekStream(ctx context.Context, f *os.File, tee teeFunc) (input string, consumed bool) {
	fd := int(f.Fd())
	size := awaitInput(ctx, fd)
	if size == 0 {
		return "", false
	}
	head := make([]byte, min(size, maxAnswerBytes))
	if n, _, err := unix.Recvfrom(fd, head, unix.MSG_PEEK); err == nil {
		return string(head[:n]), false
	}
	if n, err := tee(fd, head); err == nil {
		return string(head[:n]), false
	}
	n, _ := f.Read(head) // an unreadable input has no answer
	return string(head[:n]), true
}

// awaitInput returns how many bytes a stream holds, once they are more than one
// answer, its writer has closed it, or ctx has ended.
func awaitInput(ctx context.Context, fd int) int {
	for {
		polled := []unix.PollFd{{Fd: int32(fd), Events: unix.POLLIN}}
		_, _ = unix.Poll(polled, 0) // a failure reports no event
		size, err := unix.IoctlGetInt(fd, fionread)
		if err != nil {
			return 0
		}
		events := polled[0].Revents
		closed := events&unix.POLLHUP != 0 || (events&unix.POLLIN != 0 && size == 0)
		if closed || size > len("yes\r\n") || syncutil.Pause(ctx, peekInterval) != nil {
			return size
		}
	}
}
