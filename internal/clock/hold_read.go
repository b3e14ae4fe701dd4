package clock

import (
	"context"
	"errors"
	"time"

	"github.com/metaetcd/metaetcd/internal/etcd/wire"
	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// heldReadTimeout limits how long a read of a held clock waits for a member.
const heldReadTimeout = 250 * time.Millisecond

// prove checks that the epoch in which this process holds the clock has not ended, and returns
// done if so. One member that is still in that epoch is proof, because all members are raised to
// the next epoch before it allocates a stamp. If done is false and err is nil, the epoch has
// ended, and the caller must retry.
func (c *Clock) prove(ctx context.Context, in *epochState, epoch int64) (done bool, err error) {
	found, err := c.quickestEpoch(ctx)
	if err != nil || found == epoch {
		return err == nil, err
	}
	c.hold.end(epoch)
	return false, c.verify(ctx, in)
}

// quickestEpoch returns the epoch of whichever member responds first. It asks the member that
// responded last time, and one more member whenever a request fails or is late.
func (c *Clock) quickestEpoch(ctx context.Context) (epoch int64, err error) {
	type reply struct {
		member int
		epoch  int64
	}
	members := len(c.cfg.Members)
	first := int(c.lastResponder.Load())
	r, failures := syncutil.Quickest(ctx, members, func(ctx context.Context, n int) (reply, error) {
		ctx, cancel := context.WithTimeout(ctx, heldReadTimeout)
		defer cancel()
		i := (first + n) % members
		now, err := readFence(ctx, c.cfg.Members[i])
		return reply{i, now.epoch}, wire.WithMember(c.cfg.Members[i].Name, err)
	})
	if len(failures) > 0 {
		return 0, failures[len(failures)-1]
	}
	c.lastResponder.Store(uint32(r.member))
	return r.epoch, nil
}

// readHeld reads a clock that another process holds, or that this process is releasing. It returns
// the members' highest stamp or fence, which covers every revision that any process has returned.
// If done is false and err is nil, the caller must retry.
//
// Only if a member fails or is late does readHeld wait for the clock's release, and request it if
// necessary. A process can therefore start and compact while a full member prevents it from
// revoking a dead holder's hold.
func (c *Clock) readHeld(ctx context.Context, in *epochState) (clock int64, done bool, err error) {
	reading, cancel := context.WithTimeout(ctx, heldReadTimeout)
	defer cancel()
	clock, err = c.readStart(reading, in.rec.Epoch)
	switch {
	case err == nil:
		return clock, true, nil
	case errors.Is(err, errStartOver):
		return 0, false, c.verify(ctx, in)
	}
	return 0, false, c.awaitShared(ctx, in)
}
