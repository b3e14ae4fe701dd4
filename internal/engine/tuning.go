package engine

import "github.com/metaetcd/metaetcd/internal/clock"

// Tuning makes rare races common in the project's own tests. It changes when a
// process acts, never what is safe. The zero value is the product's behavior.
type Tuning struct {
	Clock clock.Tuning
	// FenceEagerly removes the lower limit of the grace period, the time that a slow write is given
	// to commit before its member is fenced. Fences then often race with writes.
	FenceEagerly bool
}

// TuningHandle is embedded in metaetcd.Config. It lets tests tune a client
// without adding to the public API.
type TuningHandle struct{ tuned Tuning }

func (h *TuningHandle) tuning() *Tuning { return &h.tuned }

// Tunable is a pointer to a type that embeds a TuningHandle, such as
// *metaetcd.Config.
type Tunable interface{ tuning() *Tuning }

// TuningOf returns the Tuning of a configuration.
func TuningOf(cfg Tunable) Tuning { return *cfg.tuning() }

// Tune sets the Tuning of a configuration.
func Tune(cfg Tunable, t Tuning) { *cfg.tuning() = t }
