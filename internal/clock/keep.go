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
	// checkEvery is how often the holder makes sure that all members answer, and checkPatience how long they may take: with one of them
	// away, nobody could end the hold of a process that dies.
	checkEvery    = 250 * time.Millisecond
	checkPatience = 500 * time.Millisecond
	// spaceEvery is how often it makes sure that they have space: without, nobody could end its hold either.
	spaceEvery = 5 * time.Second
	// idleAfter is how long the holder may have no use for the clock before it gives it back.
	idleAfter = 10 * time.Second
	// lastWord bounds the giving back by a process that ends.
	lastWord = 500 * time.Millisecond
)

// solitude tells whether this process is the only one that takes stamps. It is safe for concurrent use.
type solitude struct {
	mu          sync.Mutex
	adds, reads streak // they go out beside each other, and their answers come in any order
	rest        time.Duration
}

// streak is a run of adds between which nobody else took stamps, or of readings between which nobody did.
type streak struct {
	clock int64 // behind the last one
	n     int
	since time.Time
}

// added notes an add that left the clock at a number, or a reading of it (k is 0), and wakes who would take the clock when its time has come.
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

// begin begins both runs anew.
func (s *solitude) begin() {
	s.adds.n, s.adds.since = 0, time.Now()
	s.reads.n, s.reads.since = 0, time.Now()
}

// lost notes that the clock was asked back, after it was held for a time. Two that write take it from each other ever more rarely.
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

// keep takes the clock when nobody else takes stamps, holds it as long as that is good for all, and gives it back.
func (c *Clock) keep() {
	for {
		select {
		case <-c.life.Context().Done():
			if taken := c.hold.now(); taken != nil { // it began as the process ended
				c.keepHold(taken)
			}
			return
		case <-c.wakeKeeper:
		}
		if taken := c.hold.now(); taken != nil {
			c.keepHold(taken)
		} else if err := c.take(); err != nil {
			c.log.Debug("the clock was not taken", zap.Error(err))
			c.solitude.lost(0)
		}
	}
}

// take asks for the clock, if all members answer and have space. The hold begins when the coordinator's records say so; see begin.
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
		// It may have taken effect, or may yet, and nobody would give the clock back. Another change of hands shows the one, and prevents the other.
		found, err = c.changeHands(ctx, in, shared)
	}
	if err != nil && !wire.Passing(err) && !permanent(err) {
		// It was refused, and so is what may still be on its way. But a coordinator that is out of space may have carried it out all the same.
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

// changeHands replaces the record that says in whose hands the clock is, if it still is the one that this process knows. It returns what the
// coordinator holds then.
func (c *Clock) changeHands(ctx context.Context, in *epochState, to handRecord) (*records, error) {
	return foundIn(c.insist(ctx, &pb.TxnRequest{
		Compare: in.same, Success: []*pb.RequestOp{put(keyHand, to.encode()), readRecords}, Failure: []*pb.RequestOp{readRecords},
	}))
}

// errWanted and errIdle are why a process gives the clock back, besides members that do not answer.
var (
	errWanted = errors.New("another process wants it")
	errIdle   = errors.New("it is not used")
)

// HeldMessage is logged when a hold begins.
const HeldMessage = "this process holds the clock"

// keepHold holds the clock until there is a reason to give it back, and does so.
func (c *Clock) keepHold(taken *records) {
	begin := time.Now()
	c.log.Info(HeldMessage, zap.Int64("epoch", taken.epoch.Epoch))
	why := c.watchHold(taken)
	var err error
	if !errors.Is(why, errStartOver) { // else its epoch is over
		err = c.giveBack(taken)
	}
	c.hold.end(taken.epoch.Epoch)
	if !errors.Is(why, errIdle) {
		c.solitude.lost(time.Since(begin))
	}
	c.log.Info("this process no longer holds the clock", zap.Duration("after", time.Since(begin)), zap.NamedError("because", why), zap.Error(err))
	if c.cfg.Hooks.Held != nil {
		c.cfg.Hooks.Held(false)
	}
}

// watchHold returns when the clock should be given back, or is lost, and why.
func (c *Clock) watchHold(taken *records) error {
	nonce := taken.hand.Nonce
	ctx, cancel := context.WithCancel(c.life.Context())
	defer cancel()
	wanted, checks := make(chan struct{}, 1), make(chan error, 1)
	c.life.Spawn(func() { c.watchWanted(ctx, nonce, wanted) })
	c.life.Spawn(func() { c.sendHeartbeats(ctx, taken) })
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

// watchWanted tells when somebody wants a hold to end. It follows the record as long as ctx lasts.
func (c *Clock) watchWanted(ctx context.Context, nonce string, wanted chan<- struct{}) {
	for retry := (syncutil.Backoff{}); ctx.Err() == nil; retry.Wait(ctx) {
		err := wire.Follow(ctx, c.cfg.Watches, func(s *wire.Stream) {
			s.Open(&pb.WatchCreateRequest{Key: []byte(keyWanted)})
		}, func(a wire.Answer) error {
			switch {
			case a.Created: // somebody may have asked before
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

// check makes sure that all members answer, in an epoch, and that the coordinator still knows of the hold, if it answers: where it has lost
// its data, it is time for a new clock. A watch may be late to tell that somebody wants the clock, so that is looked for, too. Now and then it also
// looks whether the members have space.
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
		if err := c.raisable(ctx); wire.Full(err) { // whether they answer is known by now
			return err
		}
	}
	return nil
}

// wants tells whether events ask for the end of a hold.
func wants(events []*mvccpb.Event, nonce string) bool {
	for _, ev := range events {
		if string(ev.Kv.Value) == nonce {
			return true
		}
	}
	return false
}

// giveBack makes the clock a shared one again, which goes on behind the last stamp that was counted. Before that, the coordinator must answer
// and have space to count: until then this process goes on, as nobody else could.
func (c *Clock) giveBack(taken *records) error {
	ctx, cancel := c.life.Lingering(syncutil.Forever, lastWord)
	defer cancel()
	if err := c.awaitCoordinator(ctx, true); err != nil {
		return err
	}
	counted, stopped := c.hold.stop()
	if !stopped {
		return nil // its epoch is over
	}
	next := handRecord{Nonce: rand.Text(), Ahead: taken.hand.Ahead + counted}
	return retryTransient.Do(ctx, func(ctx context.Context) error { // an answer that was lost is no harm: nobody else replaces the record but by an end of the epoch
		in := c.epoch.Load() // before: an answer that comes late says nothing of a later epoch
		found, err := c.changeHands(ctx, taken.state(), next)
		if err != nil {
			return err
		}
		return c.follow(ctx, in, found)
	})
}
