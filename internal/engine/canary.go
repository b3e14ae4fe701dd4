package engine

import "go.uber.org/zap"

// CanaryMessage is logged for each mismatch that the canary finds.
const CanaryMessage = "canary: a key differed from its cached state although no other process had written; unless the member is written to directly, " +
	"this is a bug: keep Config.Canary on, and report it"

// canary returns the callback for a key whose cached state was wrong in a
// single-writer batch. It returns nil if the canary is off.
func (e *Engine) canary() func(member int, key []byte) {
	if !e.Process.cfg.Canary {
		return nil
	}
	return func(member int, key []byte) {
		e.Process.Metrics.Canary.Inc()
		e.Process.logger.Error(CanaryMessage, zap.String("member", e.Members[member].Name), zap.ByteString("key", key))
	}
}
