package clock

import (
	"cmp"
	"context"

	"github.com/metaetcd/metaetcd/internal/etcd/wire"
	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// A process that holds the clock reads at the last stamp that it has counted. It must
// prove that its hold has not ended, by finding a member that is still in the hold's
// epoch. Normally any member will do, because all members are raised to the next
// epoch before that epoch allocates a stamp. The exception is the old etcd of a
// replaced member, which was never raised. So a read of only some members asks one of
// those same members for the proof.
//
// For example, a process holds the clock in epoch 3, has counted up to 100, and is
// paused. Meanwhile the member birch is replaced, and another process puts /a on the
// member ash, in a later epoch. The holder wakes up, and lists a range that only ash
// holds:
//
//	Proof from        Its epoch  Result
//	birch's old etcd  3          the list is read at 100, and misses /a
//	ash               above 3    the holder learns that its hold has ended
//
// If the range includes birch, the old etcd may still give the proof. But a read that
// takes keys from the old etcd could not be current anyway.

// StartReadOf is like StartRead, for a caller that will read keys only from the members with the
// given indexes. With nil, the caller may read from any member. If this process holds the clock,
// StartReadOf asks one of those members whether the hold's epoch has ended, and ctx also limits
// that request.
func (c *Clock) StartReadOf(ctx context.Context, members []int) Reading {
	if len(members) == 0 || len(members) == len(c.cfg.Members) {
		return c.StartRead(ctx)
	}
	uses, _, _ := c.hold.used()
	released := c.hold.nextRelease()
	now, epoch, held := c.hold.count(0)
	if !held {
		r := c.StartRead(ctx)
		r.scoped = &memberReading{members: members, uses: uses}
		return r
	}
	scoped := &memberReading{members: members, now: now, epoch: epoch, proved: make(chan error, 1), released: released}
	if !c.stopper.Spawn(func() { scoped.proved <- c.proveOn(ctx, members, epoch) }) {
		scoped.proved <- ErrClosed
	}
	return Reading{c: c, scoped: scoped}
}

// memberReading holds the state of a clock read for a caller that reads only some members. If this
// process holds the clock, Wait uses that state to require that one of those members is still in
// the hold's epoch.
type memberReading struct {
	members []int
	// uses is how many calls this process had served from its holds (hold.uses) just before the
	// read began. It is set only if this process did not hold the clock then.
	uses int64

	// The remaining fields are set if this process held the clock when the read began. now and
	// epoch are the in-memory clock at that time, proved receives the result of proveOn, and
	// released is closed when the hold ends.
	now, epoch int64
	proved     chan error
	released   <-chan struct{}
}

// waitScoped implements Wait for a Reading from StartReadOf. If the clock's value came from this
// process's hold, waitScoped returns it only once one of the Reading's members has confirmed the
// hold's epoch. Otherwise it reads the clock again.
func (r Reading) waitScoped(ctx context.Context) (now, epoch int64, err error) {
	c := r.c
	for retry := (syncutil.Backoff{}); ; r = c.StartReadOf(ctx, r.scoped.members) {
		if r.b != nil {
			if err := c.await(ctx, r.b, span{}); err != nil {
				return 0, 0, err
			}
			// Accept the result only if this process has served no call from a hold since the read
			// began. Otherwise the result may have come from that hold, and have been confirmed by
			// a member that the caller does not read.
			if uses, _, _ := c.hold.used(); uses == r.scoped.uses {
				return r.b.clock, r.b.epoch, nil
			}
			continue
		}
		select {
		case err = <-r.scoped.proved:
		case <-r.scoped.released: // The hold has ended, so stop waiting for a member that may be down.
			continue
		case <-ctx.Done():
			return 0, 0, ctx.Err()
		}
		switch {
		case err == nil:
			return r.scoped.now, r.scoped.epoch, nil
		case c.stopper.Stopped():
			return 0, 0, ErrClosed
		case permanent(err), !retry.Wait(ctx):
			return 0, 0, err
		}
	}
}

// proveOn checks that epoch, in which this process holds the clock, has not ended. Unlike prove,
// it asks only the given members. If the epoch has ended, proveOn ends the hold and fails with
// errStartOver.
func (c *Clock) proveOn(ctx context.Context, members []int, epoch int64) error {
	ctx, cancel := c.stopper.WithContext(ctx)
	defer cancel()
	found, failures := syncutil.Quickest(ctx, len(members), func(ctx context.Context, n int) (int64, error) {
		return c.epochReads[members[n]].Do(ctx, struct{}{})
	})
	switch {
	case len(failures) > 0:
		return failures[0]
	case found == epoch:
		return nil
	}
	in := c.epoch.Load()
	c.hold.end(epoch)
	return cmp.Or(c.verify(ctx, in), errStartOver)
}

// newEpochReads returns a Batcher in which concurrent calls share a read of a
// member's epoch.
func (c *Clock) newEpochReads(m Member) *syncutil.Batcher[struct{}, int64] {
	return sharedReads(c.stopper, func(ctx context.Context) (int64, error) {
		ctx, cancel := context.WithTimeout(ctx, rpcTimeout)
		defer cancel()
		now, err := readFence(ctx, m)
		return now.epoch, wire.WithMember(m.Name, err)
	})
}
