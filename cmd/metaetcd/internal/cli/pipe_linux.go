package cli

import (
	"errors"
	"os"

	"golang.org/x/sys/unix"
)

// fionread is the ioctl that counts the unread bytes of a stream.
const fionread = unix.TIOCINQ

// tee is a teeFunc.
func tee(fd int, head []byte) (int, error) {
	r, w, err := os.Pipe()
	if err != nil {
		return 0, err
	}
	defer func() { _ = r.Close() }()
	_, err = unix.Tee(fd, int(w.Fd()), len(head), unix.SPLICE_F_NONBLOCK)
	if err := errors.Join(err, w.Close()); err != nil {
		return 0, err
	}
	return r.Read(head)
}
