package cli

import (
	"io"

	"github.com/spf13/pflag"
	"go.uber.org/zap"
	"go.uber.org/zap/zapcore"
)

// Log holds the logging flags of long-running commands.
type Log struct {
	level  zapcore.Level
	format string
}

// AddLogFlags adds etcd's --log-level and --log-format.
func AddLogFlags(fs *pflag.FlagSet, level zapcore.Level, format string) *Log {
	l := &Log{level: level}
	fs.Var((*logLevel)(&l.level), "log-level", "debug, info, warn or error")
	fs.StringVar(&l.format, "log-format", format, "json or console")
	return l
}

// Logger returns a logger that writes to w.
func (l *Log) Logger(w io.Writer) (*zap.Logger, error) {
	layout := zap.NewProductionEncoderConfig()
	layout.EncodeTime = zapcore.ISO8601TimeEncoder
	var encoder zapcore.Encoder
	switch l.format {
	case "json":
		encoder = zapcore.NewJSONEncoder(layout)
	case "console":
		encoder = zapcore.NewConsoleEncoder(layout)
	default:
		return nil, Usagef("--log-format %q: want json or console", l.format)
	}
	return zap.New(zapcore.NewCore(encoder, zapcore.Lock(zapcore.AddSync(w)), l.level), zap.AddCaller()), nil
}

type logLevel zapcore.Level

func (l *logLevel) String() string     { return zapcore.Level(*l).String() }
func (l *logLevel) Type() string       { return "level" }
func (l *logLevel) Set(s string) error { return (*zapcore.Level)(l).Set(s) }
