package clock

import (
	"context"
	"crypto/rand"
	"math"
	"slices"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/metaetcd/metaetcd/internal/etcd/request"
	"github.com/metaetcd/metaetcd/internal/format"
)

// A full member (one that has reached its quota) refuses every put. While all members are
// full, the stamp of a refused write can therefore be neither marked as abandoned nor
// fenced on any member. Let H be the highest stamp or fence that a member has recorded.
//
//   - Stamps above H stay open, because a clock that is rebuilt from the members
//     would allocate them again. No reader needs them: every revision that was
//     returned to a caller is at most H, so H is a valid reading of the clock.
//   - Stamps below H must close, because reads at H wait for them. So the process
//     whose write was refused records its stamp as abandoned on the coordinator.

// fullReadTimeout limits a read of the clock from full members.
const fullReadTimeout = time.Second

// ReadsMembers reports whether all members are full, so that Read returns their highest stamp or
// fence instead of the coordinator's clock. That value can be lower than the result of an earlier
// Read.
func (c *Clock) ReadsMembers() bool { return c.cfg.AllFull != nil && c.cfg.AllFull() }

// readFull returns the highest stamp or fence of the members as the clock's value. ok is
// false if a member fails or is in another epoch, and the caller must then read the clock
// in the usual way.
func (c *Clock) readFull(ctx context.Context, in *epochState) (clock int64, ok bool) {
	ctx, cancel := context.WithTimeout(ctx, fullReadTimeout)
	defer cancel()
	clock, err := c.readStart(ctx, in.rec.Epoch)
	return clock, err == nil
}

// The coordinator's keys in [abandonedPrefix, abandonedEnd) list abandoned stamps, which will
// never commit. Each value is encoded like a member's manifest. Its key consists of the
// incarnation's nonce, the epoch, the value's highest stamp and a random suffix. Like keyClosed,
// these keys are outside clockPrefix.
const (
	abandonedPrefix = Prefix + "abandoned/"
	abandonedEnd    = Prefix + "abandoned0"
)

// abandonedKey returns the key, without its random suffix, for a list of abandoned stamps that
// ends at stamp in the epoch of in. The epoch's lists at lower keys contain only lower stamps.
func (in *epochState) abandonedKey(stamp int64) string {
	return abandonedPrefix + in.rec.Nonce + string(format.Number(in.rec.Epoch)) + string(format.Number(stamp))
}

// RecordAbandoned stores on the coordinator one or more stamps that will never commit. It
// does nothing if their epoch has ended. It also removes the records that no process
// needs: those of other epochs, and those whose stamps are all at or below fenced. fenced
// must be at or below every member's fence.
func (c *Clock) RecordAbandoned(ctx context.Context, epoch int64, stamps []int64, fenced int64) error {
	in := c.epoch.Load()
	stamps = slices.Compact(slices.Sorted(slices.Values(stamps)))
	highest := stamps[len(stamps)-1]
	if in.rec.Epoch != epoch || highest <= fenced {
		return nil
	}
	marks := format.EncodeManifest(format.MarksOf(format.MarkAbandoned, stamps...)...)
	_, err := c.exchangeHedged(ctx, &pb.TxnRequest{Compare: in.sameEpoch, Success: []*pb.RequestOp{
		deleteRecords(abandonedPrefix, in.abandonedKey(fenced+1)),
		deleteRecords(in.abandonedKey(math.MaxInt64), abandonedEnd),
		request.Set(in.abandonedKey(highest)+rand.Text(), marks),
	}})
	return err
}

// Abandoned returns the stamps in [from, to] that any process has passed to
// RecordAbandoned in an epoch. It returns none once the epoch has ended.
func (c *Clock) Abandoned(ctx context.Context, epoch, from, to int64) (stamps []int64, err error) {
	in := c.epoch.Load()
	if in.rec.Epoch != epoch || from > to {
		return nil, nil
	}
	records := &pb.RangeRequest{Key: []byte(in.abandonedKey(from)), RangeEnd: []byte(in.abandonedKey(math.MaxInt64))}
	resp, err := c.exchange(ctx, request.Only(request.Range(records)))
	if err != nil {
		return nil, err
	}
	for _, kv := range resp.Responses[0].GetResponseRange().GetKvs() {
		marks, err := format.DecodeManifest(kv.Value)
		if err != nil {
			return nil, err
		}
		for _, mark := range marks {
			if from <= mark.Stamp && mark.Stamp <= to {
				stamps = append(stamps, mark.Stamp)
			}
		}
	}
	return stamps, nil
}
