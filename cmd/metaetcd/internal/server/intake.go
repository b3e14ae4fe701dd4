package server

import (
	"context"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/sync/semaphore"
	"google.golang.org/grpc/status"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
)

const (
	// window is how much of a request a client can send before the server reads
	// it. A request that exceeds it is large.
	window = 64 << 10
	// maxTurnBytes limits the large requests that have a turn. The process holds
	// each several times on its way to a member.
	maxTurnBytes = 32 << 20
	// turnTimeout ends the turn of a request whose client or member is slow.
	turnTimeout = 5 * time.Second
	// turnInterval is how often a request checks its turn and its client.
	turnInterval = time.Second
)

// intake enforces --max-inflight-request-bytes. It charges a request for its
// size before reading it, and rejects it if the budget is spent.
//
// A large request first waits for a turn, and meanwhile flow control stops its
// client. So a burst passes in little memory. These rules keep one client from
// starving another:
//
//   - A small request never waits. Large ones start only while a quarter of the
//     budget is free, and wait only while half is.
//   - The requests arriving on one connection have a quarter of the turns.
//   - A turn ends after turnTimeout, or once the connection is silent. The
//     request goes on, and stays charged.
//   - A request that has not arrived by then fails when half the budget is spent.
//   - A client that lacks a login gets no turn, and is admitted only while a
//     quarter of the budget is spent at most. Otherwise it goes to a smaller intake
//     for guests, so that it still learns why it is rejected.
type intake struct {
	total     int64
	turnBytes int64
	used      atomic.Int64
	turns     *semaphore.Weighted

	anonymous func(context.Context) bool // may be nil
	guests    *intake
}

// guestShare is how many times smaller the intake for guests is.
const guestShare = 16

func newIntake(o *Options) *intake {
	in := intakeOf(max(o.requestBudget, int64(o.maxRequestBytes)))
	in.guests = intakeOf(max(o.requestBudget/guestShare, int64(o.maxRequestBytes)))
	return in
}

func intakeOf(total int64) *intake {
	turnBytes := min(total/4, maxTurnBytes)
	return &intake{total: total, turnBytes: turnBytes, turns: semaphore.NewWeighted(turnBytes)}
}

// connTurnBytes is the size of clientConn.arriving.
func (in *intake) connTurnBytes() int64 { return in.turnBytes / 4 }

// charge takes n bytes of the budget, unless more than maxUsed are taken.
func (in *intake) charge(n, maxUsed int64) error {
	for {
		used := in.used.Load()
		if used > maxUsed || used+n > in.total {
			return rpctypes.ErrGRPCRequestTooManyRequests
		}
		if in.used.CompareAndSwap(used, used+n) {
			return nil
		}
	}
}

// admit waits until a request of that size may be read from conn. If the request
// then stalls, admit's ticket calls interrupt, which must make the read fail.
func (in *intake) admit(ctx context.Context, conn *clientConn, size int64, interrupt func()) (*ticket, error) {
	// Telling a guest verifies its token, which most requests can do without.
	if contended := size > window || in.used.Load() > in.total/4; contended && in.anonymous != nil && in.anonymous(ctx) {
		in = in.guests
	}
	t := &ticket{intake: in, conn: conn, interrupt: interrupt}
	charge, maxUsed := min(size, in.total), in.total
	if size > window {
		if err := t.awaitTurn(ctx, size); err != nil {
			t.release()
			return nil, err
		}
		maxUsed -= in.total / 4
	}
	if err := in.charge(charge, maxUsed); err != nil {
		t.release()
		return nil, err
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	t.charged, t.received = charge, conn.received.Load()
	t.timer = time.AfterFunc(turnInterval, t.check)
	return t, nil
}

// ticket is what one request has taken from an intake. A nil ticket has taken
// nothing.
type ticket struct {
	intake *intake
	conn   *clientConn

	mu          sync.Mutex
	charged     int64
	turn        int64  // of intake.turns
	connTurn    int64  // of conn.arriving
	interrupt   func() // nil unless the request is arriving
	interrupted bool
	timer       *time.Timer
	age         time.Duration
	received    int64 // by conn, at the last check
}

func (t *ticket) awaitTurn(ctx context.Context, size int64) error {
	acquire := func(turns *semaphore.Weighted, n int64) (int64, error) {
		if turns.TryAcquire(n) {
			return n, nil
		}
		if err := t.intake.charge(window, t.intake.total/2); err != nil {
			return 0, err
		}
		defer t.intake.used.Add(-window)
		if err := turns.Acquire(ctx, n); err != nil {
			return 0, status.FromContextError(err).Err()
		}
		return n, nil
	}
	var err error
	if t.connTurn, err = acquire(t.conn.arriving, min(size, t.intake.connTurnBytes())); err != nil {
		return err
	}
	t.turn, err = acquire(t.intake.turns, min(size, t.intake.turnBytes))
	return err
}

// check runs every turnInterval while the request is arriving or has a turn.
func (t *ticket) check() {
	t.mu.Lock()
	defer t.mu.Unlock()
	received := t.conn.received.Load()
	arriving, silent := t.interrupt != nil, received == t.received
	t.age, t.received = t.age+turnInterval, received
	if t.age >= turnTimeout || arriving && silent {
		giveBack(t.intake.turns, &t.turn)
	}
	switch {
	case arriving && t.age >= turnTimeout && t.intake.used.Load() > t.intake.total/2:
		t.interrupted = true
		t.interrupt()
	case arriving || t.turn > 0:
		t.timer.Reset(turnInterval)
	}
}

// arrived records that the read has ended. It fails if the client has been told
// that the request is rejected.
func (t *ticket) arrived() error {
	if t == nil {
		return nil
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	t.interrupt = nil
	giveBack(t.conn.arriving, &t.connTurn)
	if t.interrupted {
		return rpctypes.ErrGRPCRequestTooManyRequests
	}
	return nil
}

// release returns all that the request has taken. It is idempotent.
func (t *ticket) release() {
	if t == nil {
		return
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.timer != nil {
		t.timer.Stop()
	}
	t.intake.used.Add(-t.charged)
	t.charged, t.interrupt = 0, nil
	giveBack(t.conn.arriving, &t.connTurn)
	giveBack(t.intake.turns, &t.turn)
}

func giveBack(turns *semaphore.Weighted, held *int64) {
	if *held > 0 {
		turns.Release(*held)
		*held = 0
	}
}
