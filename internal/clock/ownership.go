package clock

import (
	"context"
	"crypto/rand"
	"errors"
	"sync"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.uber.org/zap"

	"github.com/metaetcd/metaetcd/internal/cluster/wire"
	"github.com/metaetcd/metaetcd/internal/syncutil"
)

const (
	// checkInterval is how often the holder checks that all members respond,
	// and checkTimeout is how long they may take. If the holder died while a
	// member was unavailable, no process could revoke its hold.
	checkEvery    = 250 * time.Millisecond
	checkPatience = 500 * time.Millisecond
	// spaceCheckInterval is how often the holder checks that the members have
	// space, which a revocation also needs.
	spaceEvery = 5 * time.Second
	// idleTimeout is how long the holder keeps a clock that it does not use.
	idleAfter = 10 * time.Second
	// releaseTimeout limits how long Close tries to release the clock. If it
	// expires, the next writer must start a new epoch.
	lastWord = 500 * time.Millisecond
)

// singleWriterDetector decides when this process has been the only one to take
// stamps for long enough to acquire the clock. It is safe for concurrent use.
type solitude struct {
	mu sync.Mutex
	// Allocations and reads are tracked separately, because they run
	// concurrently and their responses arrive in any order.
	adds, reads streak
	rest        time.Duration
}

// streak is a run of allocations, or of reads, during which no other process
// took stamps.
type streak struct {
	clock int64 // value after the last request
	n     int
	since time.Time
}

// observe records that an allocation of k stamps (0 for a read) left the clock
// at the given value. It signals wake once the streak is long enough to acquire
// the clock.
func (s *solitude) added(clock, k int64, wake chan<- struct{}) {
	s.mu.Lock()
	defer s.mu.Unlock()
	run := &s.reads
	if k > 0 {
		run = &s.adds
	}
	if clock-k != run.clock {
		run.n, run.since = 0, time.Now()
	}
	run.clock, run.n = clock, run.n+1
	if run.n >= addsFirst && time.Since(run.since) >= max(s.rest, restFirst) {
		s.begin()
		syncutil.Wake(wake)
	}
}

// reset restarts both streaks.
func (s *solitude) begin() {
	s.adds.n, s.adds.since = 0, time.Now()
	s.reads.n, s.reads.since = 0, time.Now()
}

// lost records that a hold ended after the given time. A short hold doubles the
// cooldown, so that two writers take the clock from each other less and less
// often.
func (s *solitude) lost(held time.Duration) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.rest = max(s.rest, restFirst); held > 10*s.rest {
		s.rest = restFirst
	} else {
		s.rest = min(2*s.rest, restMost)
	}
	s.begin()
}

// runOwnership acquires the clock when this process is the only writer, holds
// it and releases it, until the clock is closed.
func (c *Clock) keep() {
	for {
		select {
		case <-c.life.Context().Done():
			if acquired := c.hold.now(); acquired != nil {
				// A hold that began during shutdown must still be released.
				c.keepHold(acquired)
			}
			return
		case <-c.wakeKeeper:
		}
		if acquired := c.hold.now(); acquired != nil {
			c.keepHold(acquired)
		} else if err := c.take(); err != nil {
			c.log.Debug("failed to acquire the clock", zap.Error(err))
			c.solitude.lost(0)
		}
	}
}

// acquire tries to acquire the clock, if all members respond and have space.
// The hold starts only once the coordinator's records name it; see startHold.
func (c *Clock) take() error {
	in := c.epoch.Load()
	if in.hand.Held {
		return nil
	}
	asking, cancel := context.WithTimeout(c.life.Context(), checkPatience)
	shown, err := c.base(asking, in.rec.Epoch)
	if err == nil {
		err = c.raisable(asking)
	}
	cancel()
	if err != nil {
		return err
	}
	mine := handRecord{Nonce: c.hold.ask(rand.Text()), Ahead: in.hand.Ahead, Held: true}
	// The hold may be in effect already, and gets no heartbeats until this
	// returns. So a late response counts as lost.
	asking, cancel = context.WithTimeout(c.life.Context(), heartbeatInterval)
	found, err := c.changeHands(asking, in, mine)
	cancel()
	ctx, cancel := c.life.Lingering(syncutil.Forever, lastWord)
	defer cancel()
	shared := handRecord{Nonce: rand.Text(), Ahead: in.hand.Ahead}
	for retry := (syncutil.Backoff{}); wire.Passing(err) && retry.Wait(ctx); {
		// The acquisition may have been applied, or may still be, and then no
		// process would release the clock. A second change of ownership either
		// reveals it or prevents it.
		found, err = c.changeHands(ctx, in, shared)
	}
	if err != nil && !wire.Passing(err) && !permanent(err) {
		// The request was rejected, and any attempt still in flight will be
		// too. But a coordinator that is out of space may have applied it
		// anyway.
		refused := err
		if found, err = c.readRecords(ctx); err == nil && found.hand.Nonce != mine.Nonce {
			err = refused
		}
	}
	switch {
	case err != nil:
		return err
	case found.hand.Nonce == mine.Nonce && found.clock() < shown:
		return c.discard(ctx, in, "the coordinator's clock went backwards"+restored, zap.Int64("clock", found.clock()), zap.Int64("highest_stamp_seen", shown))
	}
	return c.follow(ctx, in, found)
}

// changeOwner replaces the ownership record if it is still the one that this
// process knows. It returns the coordinator's records after the transaction.
func (c *Clock) changeHands(ctx context.Context, in *epochState, to handRecord) (*records, error) {
	return foundIn(c.insist(ctx, &pb.TxnRequest{
		Compare: in.same, Success: []*pb.RequestOp{put(keyHand, to.encode()), readRecords}, Failure: []*pb.RequestOp{readRecords},
	}))
}

// errRequested and errIdle are the reasons to release the clock, other than a
// failing member.
var (
	errWanted = errors.New("another process requested the clock")
	errIdle   = errors.New("the clock is idle")
)

// HeldMessage is logged when a hold begins.
const HeldMessage = "this process holds the clock"

// runHold holds the clock until there is a reason to release it, and then
// releases it.
func (c *Clock) keepHold(acquired *records) {
	begin := time.Now()
	c.log.Info(HeldMessage, zap.Int64("epoch", acquired.epoch.Epoch))
	why := c.watchHold(acquired)
	var err error
	if !errors.Is(why, errStartOver) { // otherwise the epoch has ended
		err = c.giveBack(acquired)
	}
	c.hold.end(acquired.epoch.Epoch)
	if !errors.Is(why, errIdle) {
		c.solitude.lost(time.Since(begin))
	}
	c.log.Info("this process no longer holds the clock", zap.Duration("after", time.Since(begin)), zap.NamedError("because", why), zap.Error(err))
	if c.cfg.Hooks.Held != nil {
		c.cfg.Hooks.Held(false)
	}
}

// watchHold blocks until the clock should be released or is lost, and returns
// the reason.
func (c *Clock) watchHold(acquired *records) error {
	nonce := acquired.hand.Nonce
	ctx, cancel := context.WithCancel(c.life.Context())
	defer cancel()
	wanted, checks := make(chan struct{}, 1), make(chan error, 1)
	c.life.Spawn(func() { c.watchWanted(ctx, nonce, wanted) })
	c.life.Spawn(func() { c.sendHeartbeats(ctx, acquired) })
	tick := time.NewTicker(checkEvery)
	defer tick.Stop()
	last, used, space := int64(0), time.Now(), time.Now()
	for checking := false; ; {
		select {
		case <-ctx.Done():
			return c.life.Cause()
		case <-wanted:
			return errWanted
		case err := <-checks:
			if checking = false; err != nil {
				return err
			}
		case <-tick.C:
			uses, epoch, held := c.hold.used()
			switch {
			case !held:
				return errStartOver
			case uses != last:
				last, used = uses, time.Now()
			case time.Since(used) > idleAfter:
				return errIdle
			}
			if !checking {
				due := time.Since(space) >= spaceEvery
				if due {
					space = time.Now()
				}
				checking = c.life.Spawn(func() { checks <- c.check(ctx, nonce, epoch, due) })
			}
		}
	}
}

// watchRequests signals wanted when another process requests the end of the
// hold. It watches the coordinator until then, or until ctx ends.
func (c *Clock) watchWanted(ctx context.Context, nonce string, wanted chan<- struct{}) {
	for retry := (syncutil.Backoff{}); ctx.Err() == nil; retry.Wait(ctx) {
		err := wire.Follow(ctx, c.cfg.Watches, func(s *wire.Stream) {
			s.Open(&pb.WatchCreateRequest{Key: []byte(keyWanted)})
		}, func(a wire.Answer) error {
			switch {
			case a.Created: // a request may predate the watch
				if found, err := c.readRecords(ctx); err != nil || found.wanted != nonce {
					return err
				}
				return errWanted
			case a.Canceled:
				return errStartOver
			case wants(a.Events, nonce):
				return errWanted
			}
			return nil
		})
		if errors.Is(err, errWanted) {
			syncutil.Wake(wanted)
			return
		}
	}
}

// check returns an error if the hold should end: a member fails or has left the
// epoch, the coordinator has lost the hold's record, or another process has
// requested the clock (the watch may report that late). A coordinator that does
// not respond is no reason. If space is set, check also fails if a member is
// full.
func (c *Clock) check(ctx context.Context, nonce string, epoch int64, space bool) error {
	ctx, cancel := context.WithTimeout(ctx, checkPatience)
	defer cancel()
	if _, err := c.base(ctx, epoch); err != nil {
		return err
	}
	found, err := c.look(ctx, false)
	switch {
	case err != nil:
	case found.hand.Nonce != nonce:
		return errStartOver
	case found.wanted == nonce:
		return errWanted
	}
	if space {
		if err := c.raisable(ctx); wire.Full(err) { // availability was checked above
			return err
		}
	}
	return nil
}

// requestsHold reports whether one of the events requests the end of the hold
// with the given nonce.
func wants(events []*mvccpb.Event, nonce string) bool {
	for _, ev := range events {
		if string(ev.Kv.Value) == nonce {
			return true
		}
	}
	return false
}

// release makes the clock shared again, continuing after the last stamp
// counted. It first waits until the coordinator responds and accepts writes.
// Until then this process keeps counting, since no other process could
// allocate.
func (c *Clock) giveBack(acquired *records) error {
	ctx, cancel := c.life.Lingering(syncutil.Forever, lastWord)
	defer cancel()
	if err := c.awaitCoordinator(ctx, true); err != nil {
		return err
	}
	counted, stopped := c.hold.stop()
	if !stopped {
		return nil // the epoch has ended
	}
	next := handRecord{Nonce: rand.Text(), Ahead: acquired.hand.Ahead + counted}
	return retryTransient.Do(ctx, func(ctx context.Context) error {
		// Retrying after a lost response is safe: other processes replace the
		// record only by ending the epoch.
		in := c.epoch.Load() // Load this first: a late response says nothing about a later epoch.
		found, err := c.changeHands(ctx, acquired.state(), next)
		if err != nil {
			return err
		}
		return c.follow(ctx, in, found)
	})
}
