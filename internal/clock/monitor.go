package clock

import (
	"bytes"
	"context"
	"errors"
	"sync/atomic"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.uber.org/zap"

	"github.com/metaetcd/metaetcd/internal/cluster/request"
	"github.com/metaetcd/metaetcd/internal/cluster/wire"
	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// A new epoch needs every member. If a dead process's hold, or a missing clock,
// stayed until the next write, a member could fail first and block the whole
// meta cluster. So every process monitors the coordinator, even an idle one,
// and the holder sends heartbeats so that monitors leave it alone.
//
// Heartbeats affect only when the clock is requested. Safety never depends on
// them.
const (
	// heartbeatInterval is the time between two heartbeats of the holder, and
	// between two polls of a monitor.
	heartbeatInterval = time.Second
	// maxIdlePolls is how many polls in a row must find the members unchanged,
	// after heartbeats have stopped, before a monitor requests the clock.
	maxIdlePolls = 2
)

// touchOwnership raises the mod revision of the ownership record. Its value,
// which all guards compare, stays the same.
var touchOwnership = request.Put(&pb.PutRequest{Key: []byte(keyOwnership), IgnoreValue: true})

// sendHeartbeats shows monitors that this process's hold is alive, until ctx
// ends. It ignores failures: check reports an unavailable coordinator.
func (c *Clock) sendHeartbeats(ctx context.Context, acquired *records) {
	req := &pb.TxnRequest{Compare: acquired.state().sameOwner, Success: []*pb.RequestOp{touchOwnership}}
	for syncutil.Pause(ctx, heartbeatInterval) == nil {
		sending, cancel := context.WithTimeout(ctx, heartbeatInterval)
		_, _ = c.exchange(sending, req)
		cancel()
	}
}

// holderActivity is what a monitor last saw of another process's hold.
type holderActivity struct {
	heartbeat int64 // mod revision of the ownership record
	highest   int64 // highest stamp or fence on the members; 0 until read
	idlePolls int   // successful polls since either of them changed
}

// monitor polls the coordinator until the clock is closed.
func (c *Clock) monitor() {
	ctx := c.stopper.Context()
	var last holderActivity
	for syncutil.Pause(ctx, heartbeatInterval) == nil {
		if err := c.poll(ctx, &last); err != nil {
			c.log.Debug("could not check the clock's owner", zap.Error(err))
		}
	}
}

// poll follows a change of ownership, rebuilds a missing clock, and requests
// the clock from a holder that shows no activity. A holder that is alive then
// releases it; otherwise requestClock revokes the hold.
func (c *Clock) poll(ctx context.Context, last *holderActivity) error {
	in := c.epoch.Load()
	if in == nil || c.hold.current() != nil {
		return nil
	}
	found, err := c.readRecords(ctx)
	if err != nil {
		return err
	}
	if !bytes.Equal(found.ownershipRaw, in.ownershipRaw) {
		*last = holderActivity{heartbeat: found.ownershipRevision}
		return c.follow(ctx, in, found)
	}
	if !found.ownership.Held || found.ownershipRevision != last.heartbeat {
		*last = holderActivity{heartbeat: found.ownershipRevision}
		return nil
	}
	// A holder of an earlier release sends no heartbeats, and neither does one
	// that cannot reach the coordinator. Their writes show on the members.
	highest, err := c.readStart(ctx, in.rec.Epoch)
	switch {
	case errors.Is(err, errStartOver):
		return c.verify(ctx, in)
	case err != nil:
		return err
	case highest != last.highest:
		last.highest, last.idlePolls = highest, 0
		return nil
	}
	if last.idlePolls++; last.idlePolls < maxIdlePolls {
		return nil
	}
	return c.requestClock(ctx, in)
}

// silence is the time since which the coordinator has left every request
// without a response. Monitors and heartbeats send one each second, so it stays
// current in an idle process.
type silence struct{ since atomic.Pointer[time.Time] }

// begin records that a request is about to be sent.
func (s *silence) begin() {
	now := time.Now()
	s.since.CompareAndSwap(nil, &now)
}

// end records the result of a request. A rejection is a response too.
func (s *silence) end(err error) {
	if !wire.IsTransient(err) {
		s.since.Store(nil)
	}
}

// NoLeader reports whether the coordinator has been unavailable for
// wire.NoLeaderAfter.
func (c *Clock) NoLeader() bool {
	since := c.silence.since.Load()
	return since != nil && time.Since(*since) >= wire.NoLeaderAfter
}

// EndOtherHold makes the clock shared if this process knows that another one
// holds it, because the death of that holder would block this process. A holder
// that does not release the clock in time has its hold revoked.
//
// Such a holder was alone until this process started, has not seen this one's
// registration, or is of an earlier release, which holds beside other processes.
func (c *Clock) EndOtherHold(ctx context.Context) error {
	in := c.epoch.Load()
	if !in.ownership.Held || c.hold.awaitRelease(in.ownership.Nonce) != nil {
		return nil
	}
	return c.requestClock(ctx, in)
}
