package kube

import (
	"maps"
	"slices"

	"go.uber.org/zap"
	"go.uber.org/zap/zapcore"
	"k8s.io/klog/v2"
)

// newLogger returns a logger that writes to klog, so that the library's
// messages follow the server's --logging-format.
func newLogger() *zap.Logger { return zap.New(klogCore{LevelEnabler: zap.InfoLevel}).Named("metaetcd") }

// klogCore is a zapcore.Core that writes to klog. Structured klog has no
// warnings, so they become errors.
type klogCore struct {
	zapcore.LevelEnabler
	fields []zap.Field
}

// callerDepth is the number of frames between Write and the code that logs.
const callerDepth = 3

// With implements zapcore.Core.
func (c klogCore) With(fields []zap.Field) zapcore.Core {
	return klogCore{c.LevelEnabler, slices.Concat(c.fields, fields)}
}

// Check implements zapcore.Core.
func (c klogCore) Check(entry zapcore.Entry, checked *zapcore.CheckedEntry) *zapcore.CheckedEntry {
	if !c.Enabled(entry.Level) {
		return checked
	}
	return checked.AddCore(entry, c)
}

// Write implements zapcore.Core.
func (c klogCore) Write(entry zapcore.Entry, fields []zap.Field) error {
	values := zapcore.NewMapObjectEncoder()
	for _, f := range slices.Concat(c.fields, fields) {
		f.AddTo(values)
	}
	pairs := []any{"logger", entry.LoggerName}
	for _, key := range slices.Sorted(maps.Keys(values.Fields)) {
		pairs = append(pairs, key, values.Fields[key])
	}
	if entry.Level >= zap.WarnLevel {
		klog.ErrorSDepth(callerDepth, nil, entry.Message, pairs...)
	} else {
		klog.InfoSDepth(callerDepth, entry.Message, pairs...)
	}
	return nil
}

// Sync implements zapcore.Core.
func (klogCore) Sync() error {
	klog.Flush()
	return nil
}
