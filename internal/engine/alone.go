package engine

import (
	"context"
	"sync"

	"go.uber.org/zap"
)

// solitude tells the log while nobody but this process takes stamps, so that it knows whose changes it shows. It ends before somebody else gets the
// clock.
type solitude struct {
	mu   sync.Mutex
	turn int // of the clock's hold
}

// held is told when the clock is taken.
func (e *Engine) held() {
	e.solitude.mu.Lock()
	defer e.solitude.mu.Unlock()
	e.solitude.turn++
	turn := e.solitude.turn
	e.cross.Alone()
	e.Life.Spawn(func() { // the clock is not asked from within its hooks
		n, held := e.Clock.Counted()
		e.solitude.mu.Lock()
		defer e.solitude.mu.Unlock()
		if f := e.Feeds.Now(); f != nil && held && e.solitude.turn == turn {
			f.Log.Alone(n.Epoch, n.Now)
		}
	})
}

// yield is called before the clock is given back.
func (e *Engine) yield(ctx context.Context) {
	e.solitude.mu.Lock()
	e.solitude.turn++
	if f := e.Feeds.Now(); f != nil {
		f.Log.Alone(0, 0)
	}
	e.solitude.mu.Unlock()
	e.cross.Yield(ctx)
}

// CanaryMessage is logged for each key that the canary finds.
const CanaryMessage = "canary: a key was not as this process knew it, though no other process had written; unless somebody writes to the member directly, " +
	"this is a bug: keep Config.Canary on, and report it"

// canary returns whom to tell that a process which writes alone was wrong about a key; nil: nobody checks that.
func (e *Engine) canary() func(member int, key []byte) {
	if !e.cfg.Canary {
		return nil
	}
	return func(member int, key []byte) {
		e.Metrics.Canary.Inc()
		e.logger.Error(CanaryMessage, zap.String("member", e.Members[member].Name), zap.ByteString("key", key))
	}
}
