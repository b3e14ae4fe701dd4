package metaetcdtest

import (
	"io"
	"os"
	"sync/atomic"

	"go.uber.org/zap"
	"go.uber.org/zap/zapcore"

	"github.com/metaetcd/metaetcd/internal/clock"
	"github.com/metaetcd/metaetcd/internal/engine"
)

// logCounter counts the clock holds and canary failures that a Cluster's
// processes log. It is safe for concurrent use.
type logCounter struct{ processes, holds, canaryFailures atomic.Int64 }

// canary reports whether the next process should enable the canary. The others
// keep the default, so that both modes are tested.
func (c *logCounter) canary() bool {
	return c.processes.Add(1)%2 == 0 || os.Getenv("METAETCDTEST_CANARY") != ""
}

// logger returns lg with a hook that counts the messages.
func (c *logCounter) logger(lg *zap.Logger) *zap.Logger {
	nowhere := zapcore.NewCore(zapcore.NewJSONEncoder(zapcore.EncoderConfig{}),
		zapcore.AddSync(io.Discard), zap.InfoLevel)
	counting := zapcore.RegisterHooks(nowhere, func(e zapcore.Entry) error {
		switch e.Message {
		case clock.HeldMessage:
			c.holds.Add(1)
		case engine.CanaryMessage:
			c.canaryFailures.Add(1)
		}
		return nil
	})
	return lg.WithOptions(zap.WrapCore(func(core zapcore.Core) zapcore.Core { return zapcore.NewTee(core, counting) }))
}

func (c *logCounter) report(t owner) {
	if n := c.holds.Load(); n > 0 {
		t.Logf("metaetcdtest: holds of the clock: %d", n)
	}
	if n := c.canaryFailures.Load(); n > 0 {
		t.Errorf("metaetcdtest: %d times (WithLogger shows the keys): %s", n, engine.CanaryMessage)
	}
}
