package engine

import "go.uber.org/zap"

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
