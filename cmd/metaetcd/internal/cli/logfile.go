package cli

import (
	"errors"
	"os"
	"sync"

	"gopkg.in/natefinch/lumberjack.v2"
)

// logFile appends to whichever file has its path, so logrotate may rename or remove
// that without a signal. It is safe for concurrent use.
type logFile struct {
	path     string
	rotating *lumberjack.Logger // if not nil, it writes instead of file

	mu     sync.Mutex
	file   *os.File // nil after Close
	opened os.FileInfo
}

// Write implements io.Writer. If it cannot open the path again, it still appends to
// the old file. It then reports that nothing was written, since that file may be gone.
func (f *logFile) Write(p []byte) (int, error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	if f.file == nil {
		return 0, os.ErrClosed
	}
	if now, err := os.Stat(f.path); err != nil || !os.SameFile(now, f.opened) {
		if err := f.open(); err != nil {
			_, _ = f.file.Write(p)
			return 0, err
		}
	}
	if f.rotating != nil {
		return f.rotating.Write(p)
	}
	return f.file.Write(p)
}

// open replaces the open file, unless it fails.
func (f *logFile) open() error {
	file, err := os.OpenFile(f.path, os.O_WRONLY|os.O_APPEND|os.O_CREATE, 0o640)
	if err != nil {
		return err
	}
	opened, err := file.Stat()
	if err != nil {
		return errors.Join(err, file.Close())
	}
	f.release()
	f.file, f.opened = file, opened
	return nil
}

func (f *logFile) release() {
	if f.rotating != nil {
		_ = f.rotating.Close() // its next write opens the path
	}
	_ = f.file.Close()
	f.file = nil
}

// Close closes the file, unless a write is under way: a disk that hangs must not
// keep the process from exiting.
func (f *logFile) Close() {
	if f.mu.TryLock() {
		defer f.mu.Unlock()
		f.release()
	}
}
