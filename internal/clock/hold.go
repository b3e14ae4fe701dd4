package clock

import (
	"bytes"
	"context"
	"errors"
	"sync"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.uber.org/zap"

	"github.com/metaetcd/metaetcd/internal/cluster/wire"
	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// hold is the clock in this process's hands. A hold begins once, when the coordinator's record was seen to name it, and who has stopped
// counting never goes on, whatever the record says.
type hold struct {
	mu     sync.Mutex
	asked  string // the nonce of a hold that was asked for and has not begun
	nonce  string // of the last one that began
	counts bool
	epoch  int64
	clock  int64         // the last stamp that was given out
	taken  *records      // as the hold began: nobody changes them but its end
	given  chan struct{} // closed when it is over
	total  int64         // stamps that were given out in all holds
	uses   int64         // calls that were served in all holds
}

// ask names the next hold. As long as it has not begun, the name stays: whichever request takes effect, it is this hold.
func (h *hold) ask(nonce string) string {
	h.mu.Lock()
	defer h.mu.Unlock()
	if h.asked == "" {
		h.asked = nonce
	}
	return h.asked
}

// begin begins the hold that was asked for, if that is the one that the coordinator's records name.
func (h *hold) begin(found *records) bool {
	h.mu.Lock()
	defer h.mu.Unlock()
	if !found.hand.Held || found.hand.Nonce != h.asked {
		return false
	}
	h.asked, h.nonce, h.counts, h.epoch, h.clock = "", h.asked, true, found.epoch.Epoch, found.clock()
	h.taken, h.given = found, make(chan struct{})
	return true
}

// count gives out k stamps; clock is the last one. Not held: this process does not hold the clock.
func (h *hold) count(k int64) (clock, epoch int64, held bool) {
	h.mu.Lock()
	defer h.mu.Unlock()
	if !h.counts {
		return 0, 0, false
	}
	h.clock, h.total, h.uses = h.clock+k, h.total+k, h.uses+1
	return h.clock, h.epoch, true
}

// used returns how much the hold was used, and its epoch. Not held: it is over.
func (h *hold) used() (uses, epoch int64, held bool) {
	h.mu.Lock()
	defer h.mu.Unlock()
	return h.uses, h.epoch, h.counts
}

// now returns the coordinator's records as the hold began. nil: there is none.
func (h *hold) now() *records {
	h.mu.Lock()
	defer h.mu.Unlock()
	if !h.counts {
		return nil
	}
	return h.taken
}

// stop ends the counting, and returns how many stamps were given out. False: it had ended.
func (h *hold) stop() (counted int64, stopped bool) {
	h.mu.Lock()
	defer h.mu.Unlock()
	if !h.counts {
		return 0, false
	}
	h.counts = false
	return h.clock - h.taken.clock(), true
}

// end ends the hold, unless it is of a later epoch. Who waits for the clock to be given back looks again.
func (h *hold) end(epoch int64) {
	h.mu.Lock()
	defer h.mu.Unlock()
	if h.epoch > epoch {
		return
	}
	h.counts = false
	if h.given != nil {
		close(h.given)
		h.given = nil
	}
}

// giving returns a channel that is closed when the clock has been given back. nil: this process is not about to.
func (h *hold) giving(nonce string) <-chan struct{} {
	h.mu.Lock()
	defer h.mu.Unlock()
	if nonce != h.nonce {
		return nil
	}
	return h.given
}

// Held reports whether this process holds the clock, and how many stamps it has counted in memory so far.
func (c *Clock) Held() (held bool, counted int64) {
	c.hold.mu.Lock()
	defer c.hold.mu.Unlock()
	return c.hold.counts, c.hold.total
}

// Count is the clock as the process that holds it knows it.
type Count struct {
	Now   int64 // the highest stamp that was handed out
	Since int64 // what that was when the hold began: others have no higher one
	Epoch int64
}

// Counted returns the clock where this process holds it: nobody else has a higher stamp, unless the epoch
// has ended on the members. The caller has to find out about that, by what a member says after this call. See Read for all other cases.
func (c *Clock) Counted() (n Count, held bool) {
	h := &c.hold
	h.mu.Lock()
	defer h.mu.Unlock()
	if !h.counts {
		return n, false
	}
	h.uses++
	return Count{Now: h.clock, Since: h.taken.clock(), Epoch: h.epoch}, true
}

// Elsewhere reports whether another process holds the clock. Where this one does not know of that, it asks the coordinator.
func (c *Clock) Elsewhere(ctx context.Context) (bool, error) {
	for {
		in := c.epoch.Load()
		switch held, _ := c.Held(); {
		case in == nil:
			return false, errNotOpen
		case held:
			return false, nil
		case in.hand.Held:
			return c.hold.giving(in.hand.Nonce) == nil, nil
		}
		found, err := c.look(ctx, false)
		if err != nil || bytes.Equal(found.handRaw, in.handRaw) {
			return false, err
		}
		if err := c.follow(ctx, in, found); err != nil {
			return false, err
		}
	}
}

// Ask makes sure that the coordinator answers, also where this process can do without. It retries until ctx ends.
func (c *Clock) Ask(ctx context.Context) error {
	if in := c.epoch.Load(); in == nil || !in.hand.Held { // else members or memory answer
		_, _, err := c.Read(ctx)
		return err
	}
	ctx, cancel := c.life.WithContext(ctx)
	defer cancel()
	return c.awaitCoordinator(ctx, false)
}

// begin begins a hold that this process has asked for, where the coordinator's records name it.
func (c *Clock) begin(found *records) {
	if !c.hold.begin(found) {
		return
	}
	if c.cfg.Hooks.Held != nil {
		c.cfg.Hooks.Held(true)
	}
	syncutil.Wake(c.wakeKeeper)
}

// proveAfter is how long a member may take to prove a hold before another one is asked.
const proveAfter = 250 * time.Millisecond

// prove makes sure that nobody has ended the epoch in which this process holds the clock. One member that is still in it is proof: all
// are raised before the next epoch gives a stamp. Not done, without an error: the epoch is over.
func (c *Clock) prove(ctx context.Context, in *epochState, epoch int64) (done bool, err error) {
	first := c.prover.Load()
	for i := range c.cfg.Members {
		asked := first + uint32(i)
		m := c.cfg.Members[int(asked)%len(c.cfg.Members)]
		var now fence
		asking, cancel := context.WithTimeout(ctx, proveAfter)
		now, err = readFence(asking, m)
		cancel()
		switch {
		case err != nil:
			err = wire.Name(m.Name, err)
			c.prover.Store(asked + 1)
			continue
		case now.epoch == epoch:
			return true, nil
		}
		c.hold.end(epoch)
		return false, c.verify(ctx, in)
	}
	return false, err
}

// addToHeld is for a clock that is in the hands of another process, or was in those of this one. Readers need not have it back: what was
// answered, by anybody, the members have seen.
func (c *Clock) addToHeld(ctx context.Context, in *epochState, k int64) (clock int64, done bool, err error) {
	if k == 0 {
		reading, cancel := context.WithTimeout(ctx, proveAfter)
		clock, err := c.base(reading, in.rec.Epoch)
		cancel()
		switch {
		case err == nil:
			return clock, true, nil
		case errors.Is(err, errStartOver):
			return 0, false, c.verify(ctx, in)
		}
	}
	if given := c.hold.giving(in.hand.Nonce); given != nil {
		select {
		case <-given:
			return 0, false, nil
		case <-ctx.Done():
			return 0, false, ctx.Err()
		}
	}
	return 0, false, c.want(ctx, in)
}

const (
	// patience is how long a process that holds the clock may take to give it back.
	patience = 500 * time.Millisecond
	// lookFirst is how soon a process that wants the clock looks whether it has been given back, and lookMost how rarely.
	lookFirst = 500 * time.Microsecond
	lookMost  = 20 * time.Millisecond
	// lookCounts is how much of the patience one look uses up at most: while the coordinator is silent, the holder cannot give the clock back.
	lookCounts = patience / 4
)

// want asks for the clock, and returns when it has changed hands. If the process that holds it does not answer, its epoch is ended.
//
// Failed reads do not count against the holder, which may meet the same
// failure. If they keep failing for as long as the holder has to respond, want
// returns the error, and the next call waits from the start.
func (c *Clock) want(ctx context.Context, in *epochState) error {
	found, err := foundIn(c.insist(ctx, &pb.TxnRequest{
		Compare: in.same, Success: []*pb.RequestOp{put(keyWanted, []byte(in.hand.Nonce)), readRecords}, Failure: []*pb.RequestOp{readRecords},
	}))
	if err != nil {
		return err
	}
	var failingSince time.Time // zero after a successful read
	for left, wait := patience, lookFirst; bytes.Equal(found.handRaw, in.handRaw); wait = min(2*wait, lookMost) {
		if left <= 0 {
			return c.endHold(ctx, in)
		}
		begin := time.Now()
		if err := syncutil.Pause(ctx, wait); err != nil {
			return err
		}
		switch read, err := c.readRecords(ctx); {
		case err == nil:
			found, failingSince = read, time.Time{}
			left -= min(time.Since(begin), lookCounts)
		case failingSince.IsZero() && !permanent(err):
			failingSince = time.Now()
		case time.Since(failingSince) > patience || permanent(err):
			return err
		}
	}
	return c.follow(ctx, in, found)
}

// endHold ends the epoch of a process that holds the clock and does not answer. That takes all members: as long as one is away or out of space,
// the holder may as well come back.
func (c *Clock) endHold(ctx context.Context, in *epochState) error {
	if err := c.raisable(ctx); err != nil {
		return err
	}
	return c.settling(ctx, in, func() error {
		resp, err := c.insist(ctx, &pb.TxnRequest{Compare: in.same, Success: []*pb.RequestOp{
			deleteRecords(clockPrefix, keyEnded), put(keyEnded, encodeClaim(in.rec.Epoch)), deleteRecords(keyEnded+"\x00", clockEnd),
		}})
		if err != nil {
			return err
		}
		if resp.Succeeded {
			c.log.Warn("the process that holds the clock does not answer; its epoch is ended", zap.Int64("epoch", in.rec.Epoch))
			if c.cfg.Hooks.Ended != nil {
				c.cfg.Hooks.Ended()
			}
		}
		return c.rebuild(ctx)
	})
}
