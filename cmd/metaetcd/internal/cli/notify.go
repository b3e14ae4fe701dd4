package cli

import (
	"sync"
	"time"

	"github.com/coreos/go-systemd/v22/daemon"
	"go.uber.org/zap"
)

// NotifyStarted tells systemd, for a unit of Type=notify, that the service has
// passed its startup checks. If it exits before, `systemctl start` fails.
func NotifyStarted(lg *zap.Logger) {
	if _, err := daemon.SdNotify(false, daemon.SdNotifyReady); err != nil {
		lg.Warn("failed to notify systemd of the start", zap.Error(err))
	}
}

// startGrace is how long a service waits for its clusters before it counts as
// started without them. They may be the next units to start.
const startGrace = 10 * time.Second

// Startup reports the start of a service that opens a meta cluster, so that
// `systemctl start` fails if the clusters reject its configuration.
type Startup struct {
	notify func()
	grace  *time.Timer
}

// BeginStartup calls NotifyStarted at Done, or after startGrace. The caller must call Close.
func BeginStartup(lg *zap.Logger) *Startup {
	notify := sync.OnceFunc(func() { NotifyStarted(lg) })
	return &Startup{notify: notify, grace: time.AfterFunc(startGrace, notify)}
}

// Done reports that the service has begun its work.
func (s *Startup) Done() { s.notify() }

// Close keeps a service that has failed from being reported as started.
func (s *Startup) Close() { s.grace.Stop() }
