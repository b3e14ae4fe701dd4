package configfile

import (
	"sync"

	"go.uber.org/zap"

	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// reloading calls load once, and returns a function that calls it for each use of
// a credential. If that fails, as it may halfway through a rotation, the function
// returns the last good value. It logs the first failure and the recovery, and is
// safe for concurrent use.
func reloading[T any](lg *zap.Logger, credential string, load func() (T, error)) (func() T, error) {
	last, err := load()
	if err != nil {
		return nil, err
	}
	lg = lg.With(zap.String("credential", credential))
	var mu sync.Mutex
	var outage syncutil.Outage
	return func() T {
		mu.Lock()
		defer mu.Unlock()
		loaded, err := load()
		if err != nil {
			if outage.Begin() {
				lg.Warn("cannot reload a credential; using the last good one", zap.Error(err))
			}
			return last
		}
		if outage.End() {
			lg.Info("reloaded a credential")
		}
		last = loaded
		return loaded
	}, nil
}
