package clock

import (
	"bytes"
	"context"
	"crypto/rand"
	"errors"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.uber.org/zap"

	"github.com/metaetcd/metaetcd/internal/cluster/request"
	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// A freeze stops all writes so that the topology can change. The freezer deletes
// the clock and raises the members to an epoch that never has one. Any process
// ends the freeze by rebuilding the clock in the next epoch, after which the
// freezer's requests fail their guards.

// ErrSuperseded means that the topology has a later version than the one that a
// component was created for. The request that fails with it has had no effect,
// and can be routed again.
var ErrSuperseded = errors.New("metaetcd: the topology has changed")

// ErrOvertaken means that another process has ended a freeze, or the epoch that
// it was to end.
var ErrOvertaken = errors.New("metaetcd: another process has started a new epoch")

// Layout ties a Clock to one version of the topology. The zero Layout is the
// first version, without checks.
type Layout struct {
	// Version is 0 or 1 for the first. The clock adopts no epoch of another.
	Version int64
	// Record is stored on the coordinator with each clock that is created, if it
	// is not nil; see ReadLayout.
	Record []byte
	// Prepare is called during a rebuild. It must fail with ErrSuperseded if a
	// member has a later version, and otherwise complete this one on them all.
	Prepare func(ctx context.Context) error
	// OnSuperseded is called before a call fails with ErrSuperseded.
	OnSuperseded func()
	// Finish is called by a rebuild that finds the intent of a Suspension after its
	// freeze has expired. It returns true once the intent is gone. It may be nil.
	Finish func(ctx context.Context) bool
}

const (
	// FreezeTimeout is how long other processes wait for a freezer.
	FreezeTimeout = 2 * time.Second
	// freezePollInterval is how often they check whether it has finished.
	freezePollInterval = 5 * time.Millisecond
)

// Freeze is an epoch without a clock.
type Freeze struct {
	Epoch int64

	c    *Clock
	note []byte // the value of keyFrozen
}

// PrepareFreeze makes Freeze.Start quick. The first call of Member.Highest may
// search a member's history, and later ones remember the result.
func (c *Clock) PrepareFreeze(ctx context.Context) {
	_, _ = c.readStart(ctx, c.Epoch()) // Freeze reports any failure
}

// Freeze ends the current epoch. Afterwards no stamp commits, except in parts
// of transactions that are already decided. It needs all members to be
// writable, and fails with ErrOvertaken if it meets another epoch. The caller
// must call Thaw on the result.
func (c *Clock) Freeze(ctx context.Context) (*Freeze, error) {
	if _, _, err := c.Read(ctx); err != nil {
		return nil, err
	}
	in := c.epoch.Load()
	fences, err := c.readFencesIfWritable(ctx)
	if err != nil {
		return nil, err
	}
	f := &Freeze{Epoch: format.FreezeEpoch(in.rec.Epoch), c: c, note: []byte(rand.Text())}
	// Only one process can end an epoch, so a freeze has one freezer.
	resp, err := c.exchange(ctx, &pb.TxnRequest{
		Compare: in.sameEpoch,
		Success: endClock(in.rec.Epoch, put(keyFrozen, f.note)),
	})
	if err == nil && !resp.Succeeded {
		return nil, ErrOvertaken
	}
	if err == nil {
		err = c.eachMember(ctx, func(ctx context.Context, i int, m Member) error {
			return f.raise(ctx, m, in.rec.Epoch, fences[i])
		})
	}
	if err != nil {
		f.Thaw(ctx)
		return nil, err
	}
	return f, nil
}

// readFencesIfWritable reads the members' fences, and fails if one has no space to
// record another epoch.
func (c *Clock) readFencesIfWritable(ctx context.Context) ([]fence, error) {
	fences := make([]fence, len(c.cfg.Members))
	return fences, c.eachMember(ctx, func(ctx context.Context, i int, m Member) error {
		resp, err := m.KV.Txn(ctx, readIfWritable(format.KeyFence, readFenceOp))
		if err == nil {
			fences[i], err = parseFence(resp.Responses[0].GetResponseRange())
		}
		return err
	})
}

// raise raises a member from the epoch that has ended to that of the freeze. It
// starts from a fence that was read earlier, which usually saves a round trip.
func (f *Freeze) raise(ctx context.Context, m Member, ended int64, now fence) (err error) {
	for now.epoch != f.Epoch {
		if now.epoch != ended {
			return ErrOvertaken
		}
		if now, err = swapFence(ctx, m, now, fence{epoch: f.Epoch, f: now.f}); err != nil {
			return err
		}
	}
	return nil
}

// Start returns the highest stamp or fence on any member. No process has returned
// a higher revision.
func (f *Freeze) Start(ctx context.Context) (int64, error) {
	start, err := f.c.readStart(ctx, f.Epoch)
	if errors.Is(err, errStartOver) {
		err = ErrOvertaken
	}
	return start, err
}

// Thaw lets the other processes rebuild the clock, even if ctx has ended. If it
// fails, they do so after FreezeTimeout.
func (f *Freeze) Thaw(ctx context.Context) {
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), releaseTimeout)
	defer cancel()
	_, _ = f.c.thaw(ctx, f.note)
}

// thaw removes the note of a freeze, and returns the coordinator's records.
func (c *Clock) thaw(ctx context.Context, note []byte) (*records, error) {
	return recordsFrom(c.exchange(ctx, &pb.TxnRequest{
		Compare: []*pb.Compare{valueIs(keyFrozen, note)},
		Success: []*pb.RequestOp{deleteRecords(keyFrozen, ""), readRecords},
		Failure: []*pb.RequestOp{readRecords},
	}))
}

// endClock returns operations that delete the clock of an epoch, record that the
// coordinator has lost nothing else, and then run more.
func endClock(epoch int64, more ...*pb.RequestOp) []*pb.RequestOp {
	// etcd rejects a transaction that puts a key within a range that it deletes.
	return append([]*pb.RequestOp{
		deleteRecords(clockPrefix, keyRevoked), put(keyRevoked,
			encodeClaim(epoch)), deleteRecords(keyRevoked+"\x00", clockEnd),
	}, more...)
}

// awaitThaw waits until the freezer has finished, or for FreezeTimeout. Safety
// does not depend on it: a rebuild that starts earlier makes the freeze fail.
func (c *Clock) awaitThaw(ctx context.Context) error {
	note, err := c.readNote(ctx)
	for first, since := note, time.Now(); note != nil && err == nil; note, err = c.readNote(ctx) {
		if !bytes.Equal(note, first) {
			first, since = note, time.Now()
		}
		if time.Since(since) >= FreezeTimeout {
			c.log.Warn("a change of the topology takes too long; ending its freeze",
				zap.Duration("after", FreezeTimeout))
			_, err = c.thaw(ctx, note)
			return err
		}
		if err := syncutil.Pause(ctx, freezePollInterval); err != nil {
			return err
		}
	}
	return err
}

// readNote returns the note of the freeze under way, or nil.
func (c *Clock) readNote(ctx context.Context) ([]byte, error) {
	resp, err := c.exchange(ctx, request.Only(request.Range(&pb.RangeRequest{Key: []byte(keyFrozen)})))
	if err != nil {
		return nil, err
	}
	for _, kv := range resp.Responses[0].GetResponseRange().GetKvs() {
		return kv.Value, nil
	}
	return nil, nil
}

// prepareLayout calls Layout.Prepare.
func (c *Clock) prepareLayout(ctx context.Context) error {
	if c.cfg.Layout.Prepare == nil {
		return nil
	}
	err := c.cfg.Layout.Prepare(ctx)
	if errors.Is(err, ErrSuperseded) {
		return c.superseded()
	}
	return err
}

func (c *Clock) superseded() error {
	if c.cfg.Layout.OnSuperseded != nil {
		c.cfg.Layout.OnSuperseded()
	}
	return ErrSuperseded
}

// ReadLayout returns the Layout.Record that a coordinator has, or nil. It may be
// outdated. A process needs it if all members that it knows have left.
func ReadLayout(ctx context.Context, coordinator pb.KVClient) ([]byte, error) {
	ctx, cancel := context.WithTimeout(ctx, rpcTimeout)
	defer cancel()
	resp, err := coordinator.Range(ctx, &pb.RangeRequest{Key: []byte(keyLayout)})
	for _, kv := range resp.GetKvs() {
		return kv.Value, nil
	}
	return nil, err
}
