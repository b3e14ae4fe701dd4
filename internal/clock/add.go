package clock

import (
	"context"
	"errors"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"go.uber.org/zap"

	"github.com/metaetcd/metaetcd/internal/cluster/wire"
)

// errDamaged says that the epoch record is there and digits are not.
var errDamaged = errors.New("metaetcd: the coordinator has lost digits of the clock")

// add adds k to the clock and returns what it stands at after that: the stamps clock−k+1, …, clock are the caller's. With k = 0 that is a
// reading of the clock. When the epoch has ended it moves to the next one, creating it if it has to, and adds there.
//
// An error says that the outcome is unknown. The stamps may be gone, which is harmless: nothing knows them.
func (c *Clock) add(ctx context.Context, k int64) (clock, epoch int64, err error) {
	for {
		in := c.epoch.Load()
		if in == nil {
			return 0, 0, errNotOpen
		}
		var done bool
		switch clock, epoch, held := c.hold.count(k); {
		case held && k > 0:
			return clock, epoch, nil
		case held:
			done, err = c.prove(ctx, in, epoch)
			if done {
				return clock, epoch, nil
			}
		case in.hand.Held:
			clock, done, err = c.addToHeld(ctx, in, k)
			if done {
				return clock, in.rec.Epoch, nil
			}
		default:
			clock, done, err = c.addToShared(ctx, in, k)
			if done {
				return clock, in.rec.Epoch, nil
			}
		}
		if err != nil {
			return 0, 0, err
		}
	}
}

// addToShared adds to the clock on the coordinator. Not done, without an error: this process knows better now how things are.
func (c *Clock) addToShared(ctx context.Context, in *epochState, k int64) (clock int64, done bool, err error) {
	a, err := c.ask(ctx, in, k)
	switch {
	case errors.Is(err, errDamaged):
		return 0, false, c.discard(ctx, in, "the coordinator has lost a part of the clock"+restored)
	case err != nil:
		return 0, false, err
	case a.found != nil:
		return 0, false, c.follow(ctx, in, a.found)
	case a.back(k):
		return 0, false, c.discard(ctx, in, "the coordinator's clock went backwards"+restored,
			zap.Int64("clock", a.clock-k), zap.Int64("highest_stamp_seen", a.highest))
	}
	c.answered(k > 0)
	c.solitude.added(a.clock, k, c.wakeKeeper)
	return a.clock, true, nil
}

// answer is what the coordinator says to an add.
type answer struct {
	clock   int64
	found   *records // not nil: the clock was lost or has changed hands, nothing was added, and this is what the coordinator holds
	highest int64    // stamp that was seen before the add was sent
}

// back reports whether a clock to which k was added stood below a stamp that had been seen before.
func (a answer) back(k int64) bool { return a.clock-k < a.highest }

// ask sends an add, and when it is late another one beside it, as a server that hangs, or has lost its leader, does not answer
// for long. Whoever waits takes the answer that comes first. All attempts are sent after those who wait had come, so any will do.
// The stamps of the others are given up when they turn up, and are gaps otherwise. (For reads, see internal/wire.)
func (c *Clock) ask(ctx context.Context, in *epochState, k int64) (answer, error) {
	req := wire.HedgedRequest[answer]{
		Pace: &c.pace, Strays: &c.strays, Passing: func(err error) bool { return !permanent(err) && !errors.Is(err, errDamaged) }, Go: func(f func()) { c.life.Spawn(f) },
		Send: func(ctx context.Context) (answer, error) {
			highest := c.cfg.Highest() // before the add is sent: others take and land higher stamps while it is under way
			start := time.Now()
			clock, found, err := c.addIn(ctx, in, k)
			if err == nil && found == nil {
				c.observe(k, time.Since(start))
			}
			return answer{clock, found, highest}, err
		},
	}
	if k == 0 || c.cfg.Alone {
		return req.Send(ctx)
	}
	req.Stray = func(a answer) {
		if a.found == nil && !a.back(k) && c.cfg.Unused != nil {
			c.cfg.Unused(a.clock-k+1, k, in.rec.Epoch)
		}
	}
	return req.Do(ctx)
}

// addIn adds k within an epoch, while the clock is shared. If it has changed hands, or is lost, nothing was added and found is what the
// coordinator holds.
func (c *Clock) addIn(ctx context.Context, in *epochState, k int64) (clock int64, found *records, err error) {
	ops := appendDigitPuts(make([]*pb.RequestOp, 0, digits+1), k)
	resp, err := c.exchange(ctx, &pb.TxnRequest{
		Compare: in.same,
		Success: append(ops, readDigits),
		Failure: []*pb.RequestOp{readRecords},
	})
	if err != nil {
		if errors.Is(err, rpctypes.ErrGRPCKeyNotFound) {
			err = errDamaged
		}
		return 0, nil, err
	}
	kvs := resp.Responses[len(resp.Responses)-1].GetResponseRange().Kvs
	if !resp.Succeeded {
		found, err = parseRecords(kvs)
		return 0, found, err
	}
	sum, ok := sumDigits(kvs)
	if !ok {
		return 0, nil, errDamaged
	}
	return in.rec.Base + in.hand.Ahead + sum, nil, nil
}

func (c *Clock) observe(k int64, took time.Duration) {
	switch h := c.cfg.Hooks; {
	case k > 0 && h.Added != nil:
		h.Added(k, took)
	case k == 0 && h.Read != nil:
		h.Read(took)
	}
}
