//go:build linux

package main

import (
	"context"
	"fmt"
	"math"
	"sync"
	"time"

	"golang.org/x/sys/unix"
	"google.golang.org/grpc/stats"

	"github.com/metaetcd/metaetcd/tests/internal/load"
)

// roundTimeout ends a round that hangs.
const roundTimeout = 2 * time.Minute

// meter measures one row on one site.
type meter struct {
	row  row
	site *site
	op   operation // the last one that was prepared

	rounds               load.Rounds // empty if the row is not measured on the site
	ops, messages, trips float64     // sums over all rounds
}

// round repeats the row's operation for about d. The result leaves out the preparations.
func (m *meter) round(ctx context.Context, d time.Duration) (*load.Result, error) {
	ctx, cancel := context.WithTimeout(ctx, d+roundTimeout)
	defer cancel()
	var r load.Result
	var cpu time.Duration
	for began := time.Now(); r.Ops == 0 || time.Since(began) < d; r.Ops++ {
		used, elapsed, err := m.once(ctx)
		if err != nil {
			return nil, fmt.Errorf("%s: %w", m.site.name, err)
		}
		cpu += used
		r.Elapsed += elapsed
	}
	r.CPU = cpu.Seconds() / r.Elapsed.Seconds()
	return &r, nil
}

// once prepares and measures one operation.
func (m *meter) once(ctx context.Context) (cpu, elapsed time.Duration, err error) {
	s := m.site
	if m.op == nil || !m.row.repeatable {
		if m.op, err = m.row.prepare(ctx, s); err != nil {
			return 0, 0, err
		}
	}
	c := s.caller
	if m.row.distant {
		var stops stack
		defer func() { _ = stops.run() }()
		if c, err = connect(ctx, s.target, distance, &stops); err != nil {
			return 0, 0, err
		}
	}

	before, err := cpuTime(s.pids)
	if err != nil {
		return 0, 0, err
	}
	messagesBefore, tripsBefore := c.traffic.read()
	began := time.Now()
	if err := m.op(ctx, c.Client); err != nil {
		return 0, 0, err
	}
	elapsed = time.Since(began)
	messages, trips := c.traffic.read()
	after, err := cpuTime(s.pids)

	m.ops++
	m.messages += float64(messages - messagesBefore)
	m.trips += float64(trips - tripsBefore)
	return after - before, elapsed, err
}

// cpuOfEach and timeOfEach return an operation's cost in nanoseconds.
func cpuOfEach(r *load.Result) float64  { return r.CPU * timeOfEach(r) }
func timeOfEach(r *load.Result) float64 { return 1e9 / r.Rate() }

// ratio returns the median over the rounds of a figure, as a multiple of base's.
func (m *meter) ratio(base *meter, of func(*load.Result) float64) float64 {
	if len(m.rounds) == 0 {
		return math.NaN()
	}
	return load.Median(m.rounds.Ratios(base.rounds, of))
}

// cell formats a figure, if the row was measured.
func (m *meter) cell(figure float64) string {
	if len(m.rounds) == 0 {
		return "-"
	}
	return fmt.Sprintf("%.1f", figure)
}

// cpuTime sums the CPU clocks of processes. The ticks of load.ProcessTime are too coarse
// for a single request.
func cpuTime(pids []int) (sum time.Duration, err error) {
	for _, pid := range pids {
		clock := int32(^pid<<3 | 2) // as clock_getcpuclockid(3) computes it
		var t unix.Timespec
		if err := unix.ClockGettime(clock, &t); err != nil {
			return 0, fmt.Errorf("read the CPU clock of process %d: %w", pid, err)
		}
		sum += time.Duration(t.Nano())
	}
	return sum, nil
}

// traffic counts a client's messages and round trips. It is a stats.Handler.
type traffic struct {
	mu       sync.Mutex
	messages int
	trips    int // the length of the longest chain of answered messages
}

// chainKey is the context key of the length of the chain that ends with a call's last message.
type chainKey struct{}

func (t *traffic) read() (messages, trips int) {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.messages, t.trips
}

func (*traffic) TagRPC(ctx context.Context, _ *stats.RPCTagInfo) context.Context {
	return context.WithValue(ctx, chainKey{}, new(int))
}

func (t *traffic) HandleRPC(ctx context.Context, event stats.RPCStats) {
	chain := ctx.Value(chainKey{}).(*int)
	t.mu.Lock()
	defer t.mu.Unlock()
	switch event.(type) {
	case *stats.OutPayload:
		t.messages++
		*chain = t.trips + 1
	case *stats.InPayload:
		t.trips = max(t.trips, *chain)
	}
}

func (*traffic) TagConn(ctx context.Context, _ *stats.ConnTagInfo) context.Context { return ctx }

func (*traffic) HandleConn(context.Context, stats.ConnStats) {}
