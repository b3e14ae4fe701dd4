package server

import (
	"context"
	"sync"
	"time"

	"google.golang.org/grpc/status"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/metaetcd/metaetcd/internal/fair"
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
//     budget is free, and wait only while half is. Flows that hold little may
//     go further, as package fair describes.
//   - The requests arriving on one connection for the same members have a quarter
//     of the turns.
//   - A turn ends after turnTimeout, or once the connection is silent. The
//     request goes on, and stays charged.
//   - A request that has not arrived by then fails when half the budget is spent.
//   - A client that lacks a login gets no turn, and is admitted only while a
//     quarter of the budget is spent at most. Otherwise it goes to a smaller intake
//     for guests, so that it still learns why it is rejected.
type intake struct {
	total     int64
	turnBytes int64
	budget    *fair.Shares
	turns     *fair.Shares
	arriving  *fair.Keyed[lane] // a quarter of the turns each

	anonymous func(context.Context) bool // may be nil
	guests    *intake
}

// lane is the requests of one connection that need the same members.
type lane struct {
	conn    *clientConn
	members fair.Members
}

// guestShare is how many times smaller the intake for guests is.
const guestShare = 16

func newIntake(o *Options, library fair.Process) *intake {
	in := intakeOf(max(o.requestBudget, int64(o.maxRequestBytes)), library.Meter("request-bytes"))
	in.guests = intakeOf(max(o.requestBudget/guestShare, int64(o.maxRequestBytes)), library.Meter("anonymous-request-bytes"))
	return in
}

func intakeOf(total int64, meter *fair.Meter) *intake {
	turnBytes := min(total/4, maxTurnBytes)
	return &intake{
		total:     total,
		turnBytes: turnBytes,
		budget:    fair.NewLimit(total, meter),
		turns:     fair.NewShares(turnBytes, meter),
		arriving:  fair.NewKeyed[lane](turnBytes/4, meter),
	}
}

// charge takes n bytes of the budget. Only a flow that holds little gets any of
// the reserve.
func (in *intake) charge(flow fair.Flow, n, reserve int64) (fair.Share, error) {
	share, ok := in.budget.TryAcquireLeaving(flow, n, reserve)
	if !ok {
		in.budget.Refused(flow)
		return share, rpctypes.ErrGRPCRequestTooManyRequests
	}
	return share, nil
}

// admit waits until a request of that size may be read from conn. If the request
// then stalls, admit's ticket calls interrupt, which must make the read fail.
func (in *intake) admit(ctx context.Context, conn *clientConn, members fair.Members, size int64, interrupt func()) (*ticket, error) {
	// Telling a guest verifies its token, which most requests can do without.
	if contended := size > window || in.budget.Used() > in.total/4; contended && in.anonymous != nil && in.anonymous(ctx) {
		in = in.guests
	}
	t := &ticket{intake: in, flow: fair.FlowOf(ctx, members), conn: conn, interrupt: interrupt}
	var reserve int64
	if size > window {
		if err := t.awaitTurn(ctx, size); err != nil {
			t.release()
			return nil, err
		}
		reserve = in.total / 4
	}
	charged, err := in.charge(t.flow, min(size, in.total), reserve)
	if err != nil {
		t.release()
		return nil, err
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	t.charged, t.received = charged, conn.received.Load()
	t.timer = time.AfterFunc(turnInterval, t.check)
	return t, nil
}

// ticket is what one request has taken from an intake. A nil ticket has taken
// nothing.
type ticket struct {
	intake *intake
	flow   fair.Flow
	conn   *clientConn

	mu          sync.Mutex
	charged     fair.Share            // of intake.budget
	turn        fair.Share            // of intake.turns
	laneTurn    fair.KeyedShare[lane] // of intake.arriving
	interrupt   func()                // nil unless the request is arriving
	interrupted bool
	timer       *time.Timer
	age         time.Duration
	received    int64 // by conn, at the last check
}

func (t *ticket) awaitTurn(ctx context.Context, size int64) error {
	in, own := t.intake, lane{t.conn, t.flow.Members}
	ofLane, ofAll := min(size, in.turnBytes/4), min(size, in.turnBytes)
	var inLane, hasTurn bool
	if t.laneTurn, inLane = in.arriving.TryAcquire(own, t.flow, ofLane); inLane {
		t.turn, hasTurn = in.turns.TryAcquire(t.flow, ofAll)
	}
	if hasTurn {
		return nil
	}
	unread, err := in.charge(t.flow, window, in.total/2)
	if err != nil {
		return err
	}
	defer unread.Release()
	if !inLane {
		t.laneTurn, err = in.arriving.Acquire(ctx, own, t.flow, ofLane)
	}
	if err == nil {
		t.turn, err = in.turns.Acquire(ctx, t.flow, ofAll)
	}
	return status.FromContextError(err).Err()
}

// check runs every turnInterval while the request is arriving or has a turn.
func (t *ticket) check() {
	t.mu.Lock()
	defer t.mu.Unlock()
	received := t.conn.received.Load()
	arriving, silent := t.interrupt != nil, received == t.received
	t.age, t.received = t.age+turnInterval, received
	if t.age >= turnTimeout || arriving && silent {
		t.turn.Release()
	}
	switch {
	case arriving && t.age >= turnTimeout && t.intake.budget.Used() > t.intake.total/2:
		t.interrupted = true
		t.interrupt()
		t.intake.budget.Refused(t.flow)
	case arriving || t.turn.Size() > 0:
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
	t.laneTurn.Release()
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
	t.interrupt = nil
	t.charged.Release()
	t.laneTurn.Release()
	t.turn.Release()
}
