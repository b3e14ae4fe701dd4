package cli

import (
	"io"
	"os"

	"go.uber.org/zap/zapcore"
)

// Shared returns w for concurrent use, as by the log and a progress report. A
// file stays a file, so that a terminal is still recognized.
func Shared(w io.Writer) io.Writer {
	if _, isFile := w.(*os.File); isFile {
		return w
	}
	return zapcore.Lock(zapcore.AddSync(w))
}
