package clock

import (
	"context"
	"sync/atomic"
	"time"

	"go.etcd.io/etcd/pkg/v3/notify"
	"go.uber.org/zap"

	"github.com/metaetcd/metaetcd/internal/etcd/wire"
	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// A coordinator that has been replaced may still have a clock, if the process that
// replaced it could not reach it. Members reject writes with stamps from that clock, but a
// read at its value would miss later writes. So a process trusts its coordinator only for
// trustPeriod after a member has shown that no later epoch has begun. A process that
// replaces an unreachable coordinator waits longer than that (DistrustWait) before it lets
// the new coordinator have a clock.

// trustPeriod is how long a process may rely on its coordinator's clock after it has found a
// member in an epoch that is not later than its own. The period starts when the request to the
// member is sent.
const trustPeriod = 3 * monitorInterval

// trust records until when this process may rely on its coordinator's clock, and lets
// callers of Confirm wait for the next check.
type trust struct {
	until   atomic.Pointer[time.Time] // until is when the trust in the coordinator expires. It is nil before Open.
	highest syncutil.Watermark        // the highest epoch that a member has shown
	// Callers of Confirm signal this channel to request a check of the members' epoch at once.
	wanted  chan struct{}
	checked *notify.Notifier // fires after each check
}

func newTrust() *trust { return &trust{wanted: make(chan struct{}, 1), checked: notify.NewNotifier()} }

// covers reports whether the trust in the coordinator lasts beyond the given time.
func (t *trust) covers(at time.Time) bool {
	until := t.until.Load()
	return until != nil && at.Before(*until)
}

// observeEpoch records the epoch that a member has returned for a request, which was sent
// at the given time. Unless that epoch is later than this process's, it extends the trust
// in the coordinator.
func (c *Clock) observeEpoch(epoch int64, sent time.Time) {
	c.trust.highest.Raise(epoch)
	if until := sent.Add(trustPeriod); epoch <= c.Epoch() && !c.trust.covers(until) {
		c.trust.until.Store(&until)
	}
}

// Confirm returns nil once it knows that, when the call began, no replacement of this process's
// coordinator had a clock. A read must call it before it relies on a value of the clock. It waits
// only if no member has confirmed this process's epoch within trustPeriod.
func (c *Clock) Confirm(ctx context.Context) error {
	began := time.Now()
	if c.trust.covers(began) {
		return nil
	}
	for retry := (syncutil.Backoff{}); ; retry.Wait(ctx) {
		checked := c.trust.checked.Receive()
		syncutil.Wake(c.trust.wanted)
		select {
		case <-checked:
		case <-ctx.Done():
			return ctx.Err()
		case <-c.stopper.Context().Done():
			return ErrClosed
		}
		if c.trust.covers(began) {
			return nil
		}
		if c.trust.highest.Load() > c.Epoch() {
			if _, err := c.Sync(ctx); err != nil {
				return err
			}
		}
	}
}

// renewTrust reads a member's epoch every monitorInterval, and whenever Confirm asks, to extend
// the trust in the coordinator. It runs until the clock is closed.
func (c *Clock) renewTrust() {
	ctx := c.stopper.Context()
	tick := time.NewTicker(monitorInterval)
	defer tick.Stop()
	for {
		select {
		case <-tick.C:
		case <-c.trust.wanted:
		case <-ctx.Done():
			return
		}
		if err := c.checkEpoch(ctx); err != nil {
			c.log.Debug("could not check the members' epoch", zap.Error(err))
		}
		c.trust.checked.Notify()
	}
}

// checkEpoch reads the epoch of one member. If the member is in a later epoch than this
// process, checkEpoch also looks for a later topology on the members. The coordinator may
// have been replaced, and then cannot report the change itself.
func (c *Clock) checkEpoch(ctx context.Context) error {
	sent := time.Now()
	members := c.cfg.Members
	first := int(c.lastResponder.Load())
	epoch, failures := syncutil.Quickest(ctx, len(members), func(ctx context.Context, n int) (int64, error) {
		ctx, cancel := context.WithTimeout(ctx, rpcTimeout)
		defer cancel()
		m := members[(first+n)%len(members)]
		now, err := readFence(ctx, m)
		return now.epoch, wire.WithMember(m.Name, err)
	})
	if len(failures) > 0 {
		return failures[0]
	}
	c.observeEpoch(epoch, sent)
	if epoch <= c.Epoch() {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, monitorInterval)
	defer cancel()
	return c.prepareLayout(ctx)
}
