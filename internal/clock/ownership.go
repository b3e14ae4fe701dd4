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

	"github.com/metaetcd/metaetcd/internal/etcd/request"
	"github.com/metaetcd/metaetcd/internal/etcd/wire"
	"github.com/metaetcd/metaetcd/internal/syncutil"
)

const (
	// checkInterval is how often the holder checks that all members respond,
	// and checkTimeout is how long they may take. If the holder died while a
	// member was unavailable, no process could revoke its hold.
	checkInterval = 250 * time.Millisecond
	checkTimeout  = 500 * time.Millisecond
	// spaceCheckInterval is how often the holder checks that the members have space. Revoking a
	// hold writes to every member, so a full member would prevent it.
	spaceCheckInterval = 5 * time.Second
	// idleTimeout is how long the holder keeps a clock that it does not use.
	idleTimeout = 10 * time.Second
	// releaseTimeout limits how long Close tries to release the clock. If it expires, the next
	// writer must revoke the hold, which starts a new epoch.
	releaseTimeout = 500 * time.Millisecond
)

// singleWriterDetector decides when to try to acquire the clock: once no other process has taken
// stamps for a period called the cooldown. It notices writers that Config.Alone misses. It also
// saves calls of Config.Alone, which sends a request, while several processes are writing. It is
// safe for concurrent use.
type singleWriterDetector struct {
	acquirePolicy

	mu sync.Mutex
	// Allocations and reads are tracked separately, because they run
	// concurrently and their responses arrive in any order.
	allocs, reads streak
	cooldown      time.Duration
}

// streak is a run of allocations, or of reads, during which no other process
// took stamps.
type streak struct {
	clock int64 // clock is the clock's value after the last request.
	n     int   // n is the number of requests in the streak.
	since time.Time
}

func (s *streak) restart() {
	s.n = 0
	s.since = time.Now()
}

// observe records that an allocation of k stamps (0 for a read) left the clock
// at the given value. It signals wake once the streak is long enough to acquire
// the clock.
func (s *singleWriterDetector) observe(clock, k int64, wake chan<- struct{}) {
	s.mu.Lock()
	defer s.mu.Unlock()
	run := &s.reads
	if k > 0 {
		run = &s.allocs
	}
	if clock-k != run.clock {
		run.restart() // Another request has moved the clock.
	}
	run.clock = clock
	run.n++
	if run.n >= s.minStreak && time.Since(run.since) >= max(s.cooldown, s.minCooldown) {
		s.reset()
		syncutil.Wake(wake)
	}
}

// reset restarts both streaks.
func (s *singleWriterDetector) reset() {
	s.allocs.restart()
	s.reads.restart()
}

// adjustCooldown adjusts how long this process waits before it tries to acquire the clock again.
// held is how long the last hold lasted, or 0 after a failed acquisition. A long hold resets the
// cooldown. A short hold doubles it, so that two writers take the clock from each other less and
// less often.
func (s *singleWriterDetector) adjustCooldown(held time.Duration) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.cooldown = max(s.cooldown, s.minCooldown)
	if held > 10*s.cooldown {
		s.cooldown = s.minCooldown
	} else {
		s.cooldown = min(2*s.cooldown, s.maxCooldown)
	}
	s.reset()
}

// runOwnership acquires the clock when this process is alone, holds it and
// releases it, until the clock is closed.
func (c *Clock) runOwnership() {
	for {
		select {
		case <-c.stopper.Context().Done():
			if acquired := c.hold.takeRecords(); acquired != nil {
				// A hold that began during shutdown must still be released.
				c.runHold(acquired)
			}
			return
		case <-c.wakeOwnership:
		}
		if acquired := c.hold.takeRecords(); acquired != nil {
			c.runHold(acquired)
		} else if err := c.acquire(); err != nil {
			c.log.Debug("failed to acquire the clock", zap.Error(err))
			c.singleWriter.adjustCooldown(0)
		}
	}
}

// alone reports whether no other process is running, which is the condition for holding
// the clock. If a holder and a member failed together, no other process could write until
// one of the two returned.
func (c *Clock) alone(ctx context.Context) (bool, error) {
	if c.cfg.Alone == nil || c.cfg.Tuning.IgnoreOthers {
		return true, nil
	}
	ctx, cancel := context.WithTimeout(ctx, checkTimeout)
	defer cancel()
	return c.cfg.Alone(ctx)
}

// acquire tries to name this process as the holder in the coordinator's ownership record, if this
// process is alone and all members respond and have space. The hold starts only once this process
// has read its own nonce in that record; see startHold.
func (c *Clock) acquire() error {
	in := c.epoch.Load()
	if in.ownership.Held {
		return nil
	}
	if alone, err := c.alone(c.stopper.Context()); err != nil || !alone {
		return err
	}
	reqCtx, cancel := context.WithTimeout(c.stopper.Context(), checkTimeout)
	highest, err := c.readStart(reqCtx, in.rec.Epoch)
	if err == nil {
		err = c.checkWritable(reqCtx)
	}
	cancel()
	if err != nil {
		return err
	}
	mine := ownershipRecord{Nonce: c.hold.propose(rand.Text()), Ahead: in.ownership.Ahead, Held: true}
	// Once the request is sent, the coordinator may name this process as the holder, and
	// nothing would release the clock until changeOwner returns. So use a short timeout,
	// and treat a late response as lost.
	reqCtx, cancel = context.WithTimeout(c.stopper.Context(), monitorInterval)
	found, err := c.changeOwner(reqCtx, in, mine)
	cancel()
	ctx, cancel := c.stopper.WithGrace(syncutil.Forever, releaseTimeout)
	defer cancel()
	shared := ownershipRecord{Nonce: rand.Text(), Ahead: in.ownership.Ahead}
	for retry := (syncutil.Backoff{}); wire.IsTransient(err) && retry.Wait(ctx); {
		// The response was lost, so the acquisition may have been applied, or may still be
		// applied, and then no process would release the clock. So try to replace the previous
		// ownership record with a record that has no holder. If the acquisition came first, the
		// response shows it. Otherwise the acquisition can no longer succeed.
		found, err = c.changeOwner(ctx, in, shared)
	}
	if err != nil && !wire.IsTransient(err) && !permanent(err) {
		// The coordinator has rejected the request, and will reject any attempt that is
		// still in flight. But a coordinator that is out of space may have applied the
		// request anyway, so read the records to find out.
		rejection := err
		if found, err = c.readRecords(ctx); err == nil && found.ownership.Nonce != mine.Nonce {
			err = rejection
		}
	}
	switch {
	case err != nil:
		return err
	case found.ownership.Nonce == mine.Nonce && found.clock() < highest:
		return c.discardRestored(ctx, in, found.clock(), highest)
	}
	return c.follow(ctx, in, found)
}

// changeOwner replaces the ownership record if the record has not changed since this
// process read it. It returns the coordinator's records after the transaction.
func (c *Clock) changeOwner(ctx context.Context, in *epochState, to ownershipRecord) (*records, error) {
	return recordsFrom(c.exchangeHedged(ctx, &pb.TxnRequest{
		Compare: in.sameOwner,
		Success: []*pb.RequestOp{request.Set(keyOwnership, to.encode()), readRecords},
		Failure: []*pb.RequestOp{readRecords},
	}))
}

// These are the reasons to release the clock, other than a failing member.
var (
	errNotAlone  = errors.New("another process is running")
	errRequested = errors.New("another process requested the clock")
	errIdle      = errors.New("the clock is idle")
)

// HeldMessage is logged when a hold begins.
const HeldMessage = "this process holds the clock"

// runHold supervises a hold until there is a reason to end it, and then releases the clock.
// acquired holds the coordinator's records from the start of the hold.
func (c *Clock) runHold(acquired *records) {
	begin := time.Now()
	c.log.Info(HeldMessage, zap.Int64("epoch", acquired.epoch.Epoch))
	why := c.watchHold(acquired)
	var err error
	if !errors.Is(why, errStartOver) { // Release the clock, unless the hold's epoch has already ended.
		err = c.release(acquired)
	}
	c.hold.end(acquired.epoch.Epoch)
	if !errors.Is(why, errIdle) {
		c.singleWriter.adjustCooldown(time.Since(begin))
	}
	c.log.Info("this process no longer holds the clock",
		zap.Duration("after", time.Since(begin)), zap.NamedError("because", why), zap.Error(err))
	if c.cfg.Hooks.Held != nil {
		c.cfg.Hooks.Held(false)
	}
}

// watchHold blocks until the clock should be released or is lost, and returns
// the reason.
func (c *Clock) watchHold(acquired *records) error {
	nonce := acquired.ownership.Nonce
	ctx, cancel := context.WithCancel(c.stopper.Context())
	defer cancel()
	wanted := make(chan struct{}, 1)
	checks := make(chan error, 1)
	c.stopper.Spawn(func() { c.watchRequests(ctx, nonce, wanted) })
	tick := time.NewTicker(checkInterval)
	defer tick.Stop()
	var lastUses int64
	lastUsed := time.Now()
	lastSpaceCheck := time.Now()
	for checking := false; ; {
		select {
		case <-ctx.Done():
			return c.stopper.Cause()
		case <-wanted:
			return errRequested
		case err := <-checks:
			checking = false
			if err != nil {
				return err
			}
		case <-tick.C:
			uses, epoch, held := c.hold.used()
			switch {
			case !held:
				return errStartOver
			case uses != lastUses:
				lastUses = uses
				lastUsed = time.Now()
			case time.Since(lastUsed) > idleTimeout:
				return errIdle
			}
			if !checking {
				due := time.Since(lastSpaceCheck) >= spaceCheckInterval
				if due {
					lastSpaceCheck = time.Now()
				}
				checking = c.stopper.Spawn(func() { checks <- c.check(ctx, nonce, epoch, due) })
			}
		}
	}
}

// watchRequests signals wanted when another process requests the end of the
// hold. It watches the coordinator until then, or until ctx ends.
func (c *Clock) watchRequests(ctx context.Context, nonce string, wanted chan<- struct{}) {
	for retry := (syncutil.Backoff{}); ctx.Err() == nil; retry.Wait(ctx) {
		err := wire.Follow(ctx, c.cfg.Watches, func(s *wire.Stream) {
			s.Open(&pb.WatchCreateRequest{Key: []byte(keyWanted)})
		}, func(a wire.WatchResponse) error {
			switch {
			case a.Created:
				// Another process may have requested the clock before this watch began, so read the
				// records once.
				if found, err := c.readRecords(ctx); err != nil || found.wanted != nonce {
					return err
				}
				return errRequested
			case a.Canceled:
				return errStartOver
			case requestsHold(a.Events, nonce):
				return errRequested
			}
			return nil
		})
		if errors.Is(err, errRequested) {
			syncutil.Wake(wanted)
			return
		}
	}
}

// check returns an error if the hold should end. That is the case if a member fails or has
// left the epoch, if the coordinator has lost the hold's record, or if another process has
// started or has requested the clock (watchRequests may report a request late). If space
// is set, a full member ends the hold too. A coordinator that does not respond does not
// end the hold.
func (c *Clock) check(ctx context.Context, nonce string, epoch int64, space bool) error {
	ctx, cancel := context.WithTimeout(ctx, checkTimeout)
	defer cancel()
	if _, err := c.readStart(ctx, epoch); err != nil {
		return err
	}
	found, err := c.probe(ctx, false)
	switch {
	case err != nil:
	case found.ownership.Nonce != nonce:
		return errStartOver
	case found.wanted == nonce:
		return errRequested
	default:
		if alone, err := c.alone(ctx); err == nil && !alone {
			return errNotAlone
		}
	}
	if space {
		// Only a lack of space ends the hold here, because readStart has just checked that the
		// members respond.
		if err := c.checkWritable(ctx); wire.IsFull(err) {
			return err
		}
	}
	return nil
}

// requestsHold reports whether one of the events requests the end of the hold
// with the given nonce.
func requestsHold(events []*mvccpb.Event, nonce string) bool {
	for _, ev := range events {
		if string(ev.Kv.Value) == nonce {
			return true
		}
	}
	return false
}

// release makes the clock shared again, so that the coordinator continues after the last
// stamp that this process has counted. It first waits until the coordinator responds and
// accepts writes. This process keeps counting during that wait, since no other process
// could allocate anyway.
func (c *Clock) release(acquired *records) error {
	ctx, cancel := c.stopper.WithGrace(syncutil.Forever, releaseTimeout)
	defer cancel()
	if err := c.awaitCoordinator(ctx, true); err != nil {
		return err
	}
	counted, stopped := c.hold.stop()
	if !stopped {
		return nil // The epoch has ended, so there is no hold to release.
	}
	next := ownershipRecord{Nonce: rand.Text(), Ahead: acquired.ownership.Ahead + counted}
	return unlessPermanent.Do(ctx, func(ctx context.Context) error {
		// It is safe to repeat changeOwner after a lost response, because it replaces the ownership
		// record only if that record still describes this hold. Otherwise either an earlier attempt
		// has released the clock, or another process has ended the epoch. In both cases, follow
		// adopts the records that the coordinator returns.
		//
		// Load the current view before sending, so that a late response cannot replace the view of
		// a later epoch.
		in := c.epoch.Load()
		found, err := c.changeOwner(ctx, acquired.state(), next)
		if err != nil {
			return err
		}
		return c.follow(ctx, in, found)
	})
}

// acquirePolicy says when a process acquires the clock.
type acquirePolicy struct {
	// minCooldown is how long a process must be the only one to take stamps
	// before it acquires the clock. The wait doubles, up to maxCooldown, after
	// each short hold.
	minCooldown, maxCooldown time.Duration
	// minStreak is how many allocations or reads the process must have made during the cooldown. A
	// process that rarely uses the clock gains nothing by holding it.
	minStreak int
}

// Tuning changes when a process holds the clock. Only tests set it.
type Tuning struct {
	// AcquireEagerly acquires the clock at every opportunity, so that short tests
	// also run under holds.
	AcquireEagerly bool
	// IgnoreOthers lets a process hold the clock even if Config.Alone reports other processes.
	IgnoreOthers bool
	// LeaveHolds disables EndOtherHold while it returns true. It may be nil.
	LeaveHolds func() bool
}

func (t Tuning) acquirePolicy() acquirePolicy {
	if t.AcquireEagerly {
		return acquirePolicy{minCooldown: time.Microsecond, maxCooldown: time.Microsecond, minStreak: 2}
	}
	return acquirePolicy{minCooldown: 250 * time.Millisecond, maxCooldown: time.Minute, minStreak: 16}
}

func (t Tuning) leavesHolds() bool { return t.LeaveHolds != nil && t.LeaveHolds() }
