package syncutil

import (
	"context"
	"runtime"
	"sync"
	"time"
)

// awakeSteps is the number of steps of an AwakeTimer. It is several times the
// number of goroutines that a request and its response pass through in gRPC.
const awakeSteps = 20

// AwakeTimer is a timer for deciding that a peer is silent. It does not count the
// time in which this process could not have heard the peer, because it was stopped
// or starved of CPU.
//
// It waits in steps, and a step counts once, however late it ends. A timer of 1 s
// fires after 1 s in a healthy process. If the process is stopped for a minute after
// 0.3 s, the timer fires 0.65 s after that minute. It is safe for concurrent use.
type AwakeTimer struct {
	step time.Duration
	fire func()

	mu    sync.Mutex
	timer *time.Timer
	due   time.Time // the end of the current step
	left  int       // steps; 0 once it has fired or was stopped
}

// AfterAwake is time.AfterFunc with an AwakeTimer.
func AfterAwake(d time.Duration, f func()) *AwakeTimer {
	t := &AwakeTimer{step: d / awakeSteps, fire: f, left: awakeSteps}
	first := t.step + d%awakeSteps
	t.mu.Lock()
	defer t.mu.Unlock()
	t.due = time.Now().Add(first)
	t.timer = time.AfterFunc(first, t.endStep)
	return t
}

func (t *AwakeTimer) endStep() {
	// A timer's goroutine skips the run queue, whereas a goroutine that reads from the
	// network waits at its end. The step must include that wait.
	runtime.Gosched()
	if last := t.advance(); last {
		t.fire()
	}
}

// advance starts the next step, or reports that the last one has ended.
func (t *AwakeTimer) advance() (last bool) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.left == 0 {
		return false
	}
	t.left--
	if t.left == 0 {
		return true
	}
	if time.Since(t.due) >= t.step { // Smaller delays do not add up.
		t.due = time.Now()
	}
	t.due = t.due.Add(t.step)
	t.timer.Reset(time.Until(t.due))
	return false
}

// Stop reports whether it has kept the timer from firing.
func (t *AwakeTimer) Stop() bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.timer.Stop()
	pending := t.left > 0
	t.left = 0
	return pending
}

// Awake is time.After with an AwakeTimer. The channel is closed when it fires.
func Awake(d time.Duration) (fired <-chan struct{}, stop func() bool) {
	c := make(chan struct{})
	return c, AfterAwake(d, func() { close(c) }).Stop
}

// PauseAwake is Pause with an AwakeTimer.
func PauseAwake(ctx context.Context, d time.Duration) error {
	fired, stop := Awake(d)
	defer stop()
	return Await(ctx, fired)
}
