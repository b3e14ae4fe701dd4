package engine

import (
	"go.uber.org/zap"
	"go.uber.org/zap/zapcore"
)

// logger returns the logger for e's components. It drops warnings once e has stopped.
// A change of the topology makes all their background work fail, and the next engine
// resumes that work, so those failures need no attention.
func (e *Engine) logger() *zap.Logger {
	core := e.Process.logger.Core()
	return e.Process.logger.WithOptions(zap.IncreaseLevel(zap.LevelEnablerFunc(func(level zapcore.Level) bool {
		return core.Enabled(level) && (level != zap.WarnLevel || !e.Stopper.Stopped())
	})))
}
