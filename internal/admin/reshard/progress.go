package reshard

import (
	"context"
	"sync"
	"time"

	"golang.org/x/time/rate"

	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// Phase is what a mover is doing.
type Phase string

// The phases of a move.
const (
	PhaseChecking  Phase = "checking"
	PhaseCopying   Phase = "copying"
	PhaseVerifying Phase = "verifying"
	PhaseSwitching Phase = "switching"
	PhasePurging   Phase = "purging"
	PhaseDone      Phase = "done"
)

// Phases lists the phases in order.
var Phases = []Phase{PhaseChecking, PhaseCopying, PhaseVerifying, PhaseSwitching, PhasePurging, PhaseDone}

// Progress is how far a mover has come.
type Progress struct {
	Phase             Phase
	Keys, TotalKeys   int64 // of this phase
	Bytes, TotalBytes int64 // written to targets, and the estimated size of the moving keys
	WaitingFor        []string
}

// reportInterval is the time between two calls of OnProgress.
const reportInterval = 500 * time.Millisecond

// progress holds a Progress. It is safe for concurrent use.
type progress struct {
	mu     sync.Mutex
	now    Progress
	moving *Amount // nil until the keys have been surveyed
}

func (p *progress) update(f func(now *Progress)) Progress {
	p.mu.Lock()
	defer p.mu.Unlock()
	f(&p.now)
	p.now.TotalKeys = max(p.now.TotalKeys, p.now.Keys) // keys may be added meanwhile
	return p.now
}

func (p *progress) expect(moving Amount) {
	p.update(func(now *Progress) { p.moving, now.TotalBytes = &moving, moving.Bytes })
}

func (p *progress) expected() bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.moving != nil
}

// begin starts a phase that visits all moving keys, of which some are done.
func (p *progress) begin(phase Phase, keys int64) {
	p.update(func(now *Progress) {
		now.Phase, now.Keys = phase, keys
		if p.moving != nil {
			now.TotalKeys = p.moving.Keys
		}
	})
}

func (p *progress) waitFor(processes []string) {
	p.update(func(now *Progress) { now.Phase, now.Keys, now.WaitingFor = PhaseSwitching, now.TotalKeys, processes })
}

func (p *progress) beginPurge(strays int64) {
	p.update(func(now *Progress) { now.Phase, now.Keys, now.TotalKeys, now.WaitingFor = PhasePurging, 0, strays, nil })
}

func (p *progress) end() {
	p.update(func(now *Progress) { now.Phase, now.Keys = PhaseDone, now.TotalKeys })
}

func (p *progress) add(keys int64) Progress {
	return p.update(func(now *Progress) { now.Keys += keys })
}

func (p *progress) wrote(bytes int) { p.update(func(now *Progress) { now.Bytes += int64(bytes) }) }

// report calls fn regularly, and once more in stop. The calls do not overlap.
func (p *progress) report(fn func(Progress)) (stop func()) {
	if fn == nil {
		return func() {}
	}
	s := syncutil.NewStopper(context.Background())
	call := func() { fn(p.update(func(*Progress) {})) }
	s.Spawn(func() {
		for syncutil.Pause(s.Context(), reportInterval) == nil {
			call()
		}
	})
	return func() {
		s.Stop(nil)
		s.Wait()
		call()
	}
}

// pacer limits the bytes that a mover goes through. It is safe for concurrent use.
type pacer struct{ *rate.Limiter }

// chunksPerSecond keeps the bursts of a limited move short.
const chunksPerSecond = 20

// newPacer returns a pacer, without a limit if bytesPerSecond is 0.
func newPacer(bytesPerSecond int64) pacer {
	if bytesPerSecond == 0 {
		return pacer{rate.NewLimiter(rate.Inf, chunkBytes)}
	}
	return pacer{
		rate.NewLimiter(rate.Limit(bytesPerSecond), int(max(min(bytesPerSecond/chunksPerSecond, chunkBytes), 1))),
	}
}

// chunk returns how many bytes to go through at once.
func (p pacer) chunk() int { return p.Burst() }

// wait pays for bytes that have just been gone through. WaitN would reject more
// than one chunk, and would fail before the deadline of ctx.
func (p pacer) wait(ctx context.Context, bytes int) error {
	now, delay := time.Now(), time.Duration(0)
	for ; bytes > 0; bytes -= p.chunk() {
		delay = p.ReserveN(now, min(bytes, p.chunk())).DelayFrom(now)
	}
	return syncutil.Pause(ctx, delay)
}
