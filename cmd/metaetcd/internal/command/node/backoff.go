package node

import (
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/command/node/rules"
)

// actionBackoff spaces the attempts of an action that keeps failing, and reports the action
// for the alert MetaetcdNodeActionFails. It is not safe for concurrent use.
type actionBackoff struct {
	failing *prometheus.GaugeVec // by action

	action           rules.Action // empty unless one fails
	err              error
	since, notBefore time.Time
}

// pace bounds the pause after a failure. In between, the pause is a tenth of the time for
// which the action has been failing, so it adds little to an outage that ends by itself.
type pace struct{ shortest, longest time.Duration }

// try runs do, unless the action has failed too recently. It then returns that error again.
func (b *actionBackoff) try(a rules.Action, p pace, do func() error) error {
	if b.pauses(a) {
		return b.err
	}
	err := do()
	b.note(a, err)
	if err != nil {
		b.notBefore = time.Now().Add(min(max(time.Since(b.since)/10, p.shortest), p.longest))
	}
	return err
}

// pauses reports whether an action has failed too recently to be tried.
func (b *actionBackoff) pauses(a rules.Action) bool {
	return a == b.action && time.Now().Before(b.notBefore)
}

// note records the outcome of an action, or the reason why it cannot be tried.
func (b *actionBackoff) note(a rules.Action, err error) {
	if err == nil || a != b.action {
		b.end()
	}
	if err == nil {
		return
	}
	if b.action == "" {
		b.action = a
		b.since = time.Now()
		b.failing.WithLabelValues(string(a)).Set(1)
	}
	b.err = err
}

// end forgets the failures, because the action has succeeded or is no longer needed.
func (b *actionBackoff) end() {
	if b.action != "" {
		b.failing.WithLabelValues(string(b.action)).Set(0)
	}
	*b = actionBackoff{failing: b.failing}
}
