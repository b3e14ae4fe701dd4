package clock

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"

	"go.uber.org/zap"

	"github.com/metaetcd/metaetcd/internal/cluster/wire"
	"github.com/metaetcd/metaetcd/internal/syncutil"
	"github.com/metaetcd/metaetcd/internal/tracing"
)

// batch is a number of calls that share one transaction. It may be joined while it stands in a queue of the clock,
// under the clock's lock; the fields below done are set before done is closed.
type batch struct {
	k       int64 // stamps wanted in all; 0: the calls are reads
	waiters int
	callers tracing.Callers // all who have joined
	left    []span          // stamps whose callers have left
	over    bool            // answered; guarded by the clock's lock, as what is above
	done    chan struct{}

	clock int64 // as the transaction left it
	epoch int64
	err   error
}

// span is a part of a batch's stamps.
type span struct{ offset, k int64 }

// first is the stamp at an offset of a batch that was answered.
func (b *batch) first(offset int64) int64 { return b.clock - b.k + 1 + offset }

// join makes the caller part of the newest batch of a queue that has room for it.
func (c *Clock) join(ctx context.Context, queue *[]*batch, k int64) (b *batch, offset int64) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if n := len(*queue); n > 0 {
		b = (*queue)[n-1]
		if abandoned(b) {
			b.k, b.left, b.callers = 0, nil, tracing.Callers{}
		}
	}
	if b == nil || b.k+k > MaxTake {
		b = &batch{done: make(chan struct{})}
		*queue = append(*queue, b)
	}
	offset = b.k
	b.k += k
	b.waiters++
	b.callers.Add(ctx)
	return b, offset
}

// leave ends a caller's waiting. A batch that everybody has left is not sent; of one that is, nobody uses the caller's stamps.
func (c *Clock) leave(ctx context.Context, b *batch, unwanted span) error {
	c.mu.Lock()
	b.waiters--
	b.left = append(b.left, unwanted)
	over, last := b.over, cmp.Or(c.lastErr, c.memberErr)
	c.mu.Unlock()
	if over {
		c.giveUp(b, unwanted)
	}
	if last != nil {
		return fmt.Errorf("metaetcd: waiting for the coordinator: %w (last error: %w)", ctx.Err(), last)
	}
	return fmt.Errorf("metaetcd: waiting for the coordinator: %w", ctx.Err())
}

// answer ends a batch.
func (c *Clock) answer(b *batch, clock, epoch int64, err error) {
	c.mu.Lock()
	b.clock, b.epoch, b.err, b.over = clock, epoch, err, true
	left := b.left
	c.mu.Unlock()
	close(b.done)
	c.giveUp(b, left...)
}

// giveUp passes on stamps of a batch that nobody waits for any more.
func (c *Clock) giveUp(b *batch, unwanted ...span) {
	for _, s := range unwanted {
		if s.k > 0 && b.err == nil && c.cfg.Unused != nil {
			c.cfg.Unused(b.first(s.offset), s.k, b.epoch)
		}
	}
}

// nextAdd takes the batch that has waited longest for an add. It takes no reads: an add may have to ask for the clock, where they need not.
func (c *Clock) nextAdd() []*batch {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.adds = slices.DeleteFunc(c.adds, abandoned)
	if len(c.adds) == 0 {
		return nil
	}
	bs := c.adds[:1:1]
	c.adds = c.adds[1:]
	return bs
}

// nextRead takes all reads.
func (c *Clock) nextRead() []*batch {
	c.mu.Lock()
	defer c.mu.Unlock()
	bs := slices.DeleteFunc(c.reads, abandoned)
	c.reads = nil
	return bs
}

func abandoned(b *batch) bool { return b.waiters == 0 }

// putBack returns batches, taken by nextAdd or nextRead, to the head of their queues.
func (c *Clock) putBack(bs []*batch) {
	c.mu.Lock()
	defer c.mu.Unlock()
	queue := &c.reads
	if bs[0].k > 0 {
		queue = &c.adds
	}
	*queue = slices.Insert(*queue, 0, bs...)
}

// serve answers the batches that next returns, one transaction after the other, until the clock is closed.
func (c *Clock) serve(wake <-chan struct{}, next func() []*batch) {
	var retry syncutil.Backoff
	for {
		select {
		case <-c.life.Context().Done():
			return
		case <-wake:
		}
		for bs := next(); len(bs) > 0; bs = next() {
			clock, epoch, err := c.add(callers(bs).In(c.life.Context()), bs[0].k)
			if err != nil && !permanent(err) {
				c.failed(err)
				if ofMember(err) { // the coordinator may answer again
					c.lookAgain()
				}
				c.putBack(bs)
				if !retry.Wait(c.life.Context()) {
					return
				}
				continue
			}
			retry.Reset()
			if err == nil {
				c.over(&c.memberErr, bs[0].k > 0)
				c.lookAgain()
			}
			for _, b := range bs {
				c.answer(b, clock, epoch, err)
			}
		}
	}
}

// callers are those who wait for batches that were taken off their queues.
func callers(bs []*batch) (all tracing.Callers) {
	for _, b := range bs {
		all.AddAll(b.callers)
	}
	return all
}

// ofMember reports whether an error is a member's, and not the coordinator's.
func ofMember(err error) bool {
	of, ok := errors.AsType[*wire.Error](err)
	return ok && of.Member != ""
}

// failed notes why callers have to wait, and says so once.
func (c *Clock) failed(err error) {
	last := &c.lastErr
	if ofMember(err) {
		last = &c.memberErr
	}
	c.mu.Lock()
	first := *last == nil
	*last = err
	c.mu.Unlock()
	if first && !c.life.Stopped() {
		c.log.Warn("the clock does not answer; trying again", zap.Error(err))
	}
}

// answered notes that the coordinator itself has answered: where the clock is held, members and memory do so in its place. After it has refused
// something, as one does that is out of space, it must show that it counts as well.
func (c *Clock) answered(counts bool) { c.over(&c.lastErr, counts) }

// over forgets the last error of the coordinator, or of members, unless that was a refusal and nothing was counted since.
func (c *Clock) over(last *error, counts bool) {
	c.mu.Lock()
	again := *last != nil && (counts || wire.Passing(*last))
	if again {
		*last = nil
	}
	c.mu.Unlock()
	if again {
		c.log.Info("the clock answers again")
	}
}

// look reads the coordinator's records, and notes whether it answers, or whether it could count as well.
func (c *Clock) look(ctx context.Context, counts bool) (*records, error) {
	read := c.readRecords
	if counts {
		read = c.readToCount
	}
	found, err := read(ctx)
	switch {
	case err == nil:
		c.answered(counts)
		c.lookAgain() //nolint:contextcheck // whether it could count as well, where it must show that
	case errors.Is(ctx.Err(), context.DeadlineExceeded): // some have little time, and the machine may be busy
		c.keepLooking() //nolint:contextcheck // it lives as long as the clock
	case ctx.Err() == nil:
		c.failed(err)
	}
	return found, err
}

// awaitCoordinator repeats look until it succeeds, fails permanently or ctx ends.
func (c *Clock) awaitCoordinator(ctx context.Context, counts bool) error {
	return retryTransient.Do(ctx, func(ctx context.Context) error {
		_, err := c.look(ctx, counts)
		return err
	})
}

// lookAgain finds out when a coordinator answers again that did not, where nobody needs it meanwhile.
func (c *Clock) lookAgain() {
	c.mu.Lock()
	failed := c.lastErr != nil
	c.mu.Unlock()
	if failed {
		c.keepLooking()
	}
}

// keepLooking looks, beside others, until the coordinator answers.
func (c *Clock) keepLooking() {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.looking {
		return
	}
	c.looking = c.life.Spawn(func() {
		_ = c.awaitCoordinator(c.life.Context(), true)
		c.mu.Lock()
		defer c.mu.Unlock()
		c.looking = false
	})
}

// Answers reports whether the coordinator has answered the last request, and not refused to count, or has not been asked yet.
func (c *Clock) Answers() bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.lastErr == nil
}
