package cli

import (
	"encoding/json"
	"io"
	"os"
	"strings"

	"github.com/spf13/pflag"
	"go.uber.org/zap"
	"go.uber.org/zap/zapcore"
	"gopkg.in/natefinch/lumberjack.v2"
)

// Log holds the logging flags of long-running commands.
type Log struct {
	level    zapcore.Level
	format   string
	outputs  []string
	rotate   bool
	rotation string

	files []*logFile
}

// AddLogFlags adds etcd's logging flags.
func AddLogFlags(fs *pflag.FlagSet, level zapcore.Level, format string) *Log {
	l := &Log{level: level}
	fs.Var((*logLevel)(&l.level), "log-level", "debug, info, warn or error")
	fs.StringVar(&l.format, "log-format", format, "json or console")
	fs.StringSliceVar(&l.outputs, "log-outputs", []string{"default"},
		"`targets` of the log, comma-separated: stderr, stdout or files; default and systemd/journal mean stderr")
	fs.BoolVar(&l.rotate, "enable-log-rotation", false, "rotate the files of --log-outputs")
	fs.StringVar(&l.rotation, "log-rotation-config-json",
		`{"maxsize": 100}`, "`JSON` with maxsize (MB), maxage (days), maxbackups, localtime and compress")
	return l
}

// Logger returns a logger that writes to --log-outputs. Call Close after its
// last use.
func (l *Log) Logger(stderr io.Writer) (*zap.Logger, error) {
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
	var outputs []zapcore.WriteSyncer
	for _, target := range l.outputs {
		w, err := l.Open("log-outputs", strings.TrimSpace(target), stderr)
		if err != nil {
			l.Close()
			return nil, err
		}
		outputs = append(outputs, zapcore.AddSync(w))
	}
	if len(outputs) == 0 {
		outputs = append(outputs, zapcore.AddSync(stderr))
	}
	if l.rotate && len(l.files) == 0 {
		return nil, Usagef("--enable-log-rotation needs a file in --log-outputs")
	}
	return zap.New(zapcore.NewCore(encoder, zap.CombineWriteSyncers(outputs...), l.level), zap.AddCaller()), nil
}

// Open opens the target that a flag names, until Close. A file rotates like the files
// of --log-outputs.
func (l *Log) Open(flag, target string, stderr io.Writer) (io.Writer, error) {
	switch target {
	case "default", "stderr", "systemd/journal": // systemd connects stderr to the journal
		return stderr, nil
	case "stdout":
		return os.Stdout, nil
	}
	file := &logFile{path: target}
	if l.rotate {
		file.rotating = &lumberjack.Logger{}
		if err := json.Unmarshal([]byte(l.rotation), file.rotating); err != nil {
			return nil, Usagef("--log-rotation-config-json: %w", err)
		}
		file.rotating.Filename = target
	}
	if err := file.open(); err != nil {
		return nil, Usagef("--%s: %w", flag, err)
	}
	l.files = append(l.files, file)
	return file, nil
}

// Close closes the log files.
func (l *Log) Close() {
	for _, file := range l.files {
		file.Close()
	}
	l.files = nil
}

type logLevel zapcore.Level

func (l *logLevel) String() string     { return zapcore.Level(*l).String() }
func (l *logLevel) Type() string       { return "level" }
func (l *logLevel) Set(s string) error { return (*zapcore.Level)(l).Set(s) }
