package clock

import (
	"context"
	"fmt"
	"sync"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/metaetcd/metaetcd/internal/etcd/request"
	"github.com/metaetcd/metaetcd/internal/etcd/wire"
	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// fence is a member's fence record. The member accepts a write only if its stamp belongs
// to epoch and is above f. raw is the record as it is stored.
type fence struct {
	epoch, f int64
	raw      []byte
}

// eachMember runs f for all members concurrently and returns the first error.
func (c *Clock) eachMember(ctx context.Context, f func(ctx context.Context, i int, m Member) error) error {
	ctx, cancel := context.WithTimeout(ctx, rpcTimeout)
	defer cancel()
	return syncutil.FanOut(ctx, len(c.cfg.Members), func(ctx context.Context, i int) error {
		m := c.cfg.Members[i]
		return wire.WithMember(m.Name, f(ctx, i, m))
	})
}

// highestEpoch returns the highest epoch that a member has been raised to.
func (c *Clock) highestEpoch(ctx context.Context) (int64, error) {
	epochs := make([]int64, len(c.cfg.Members))
	err := c.eachMember(ctx, func(ctx context.Context, i int, m Member) error {
		now, err := readFence(ctx, m)
		epochs[i] = now.epoch
		return err
	})
	return maximum(epochs), err
}

// stragglerTimeout is how long seenEpoch waits for the other members after the
// first has responded.
const stragglerTimeout = 200 * time.Millisecond

// seenEpoch returns the highest epoch among the members that respond in time. One response
// is enough, because an epoch gets a clock only after every member has been raised to it.
func (c *Clock) seenEpoch(ctx context.Context) (int64, error) {
	ctx, cancel := context.WithTimeout(ctx, rpcTimeout)
	var asked sync.WaitGroup
	defer asked.Wait()
	defer cancel()
	type reply struct {
		epoch int64
		err   error
	}
	replies := make(chan reply, len(c.cfg.Members))
	for _, m := range c.cfg.Members {
		asked.Go(func() {
			now, err := readFence(ctx, m)
			replies <- reply{now.epoch, wire.WithMember(m.Name, err)}
		})
	}
	var (
		highest   int64
		responded bool // at least one member has returned its epoch
		failed    error
		late      <-chan time.Time
	)
	for range c.cfg.Members {
		select {
		case a := <-replies:
			if a.err != nil {
				failed = a.err
				continue
			}
			if !responded {
				late = time.After(stragglerTimeout)
			}
			highest = max(highest, a.epoch)
			responded = true
		case <-late:
			return highest, nil
		}
	}
	if !responded {
		return 0, failed
	}
	return highest, nil
}

// checkWritable checks that every member responds and has space to record
// another epoch.
func (c *Clock) checkWritable(ctx context.Context) error {
	return c.eachMember(ctx, func(ctx context.Context, _ int, m Member) error {
		_, err := m.KV.Txn(ctx, readIfWritable(format.KeyFence, readFenceOp))
		return err
	})
}

// raiseEpochs raises every member to an epoch, leaving its fence unchanged.
func (c *Clock) raiseEpochs(ctx context.Context, epoch int64) error {
	return c.raise(ctx, func(now fence) (fence, error) {
		if now.epoch > epoch {
			return now, errStartOver
		}
		return fence{epoch: epoch, f: now.f}, nil
	})
}

// raiseFences raises the fence to at least f on every member that is in the
// given epoch.
func (c *Clock) raiseFences(ctx context.Context, epoch, f int64) error {
	return c.raise(ctx, func(now fence) (fence, error) {
		if now.epoch != epoch || now.f >= f {
			return now, nil
		}
		return fence{epoch: epoch, f: f}, nil
	})
}

// raise replaces every member's fence record with the result of calling next on that record. If
// another process changes the record in between, raise calls next again.
func (c *Clock) raise(ctx context.Context, next func(fence) (fence, error)) error {
	return c.eachMember(ctx, func(ctx context.Context, _ int, m Member) error {
		now, err := readFence(ctx, m)
		for err == nil {
			var to fence
			to, err = next(now)
			unchanged := to.epoch == now.epoch && to.f == now.f
			if err != nil || unchanged {
				return err
			}
			now, err = swapFence(ctx, m, now, to)
		}
		return err
	})
}

// readStart returns the highest stamp or fence on any member, which is where a rebuilt clock
// starts. It fails with errStartOver unless all members are in the given epoch. The members then
// reject the stamps of older epochs, so none of those can still commit above the result.
func (c *Clock) readStart(ctx context.Context, epoch int64) (int64, error) {
	highest := make([]int64, len(c.cfg.Members))
	err := c.eachMember(ctx, func(ctx context.Context, i int, m Member) error {
		resp, err := m.KV.Txn(ctx, &pb.TxnRequest{Success: []*pb.RequestOp{readFenceOp, readClockOp}})
		if err != nil {
			return err
		}
		now, err := parseFence(resp.Responses[0].GetResponseRange())
		if err != nil {
			return err
		}
		if now.epoch != epoch {
			return errStartOver
		}
		kvs := resp.Responses[1].GetResponseRange().GetKvs()
		if len(kvs) == 0 {
			return errMissing
		}
		clock, err := format.ParseClock(kvs[0].Value)
		if err == nil && m.Highest != nil {
			clock.Highest, err = m.Highest(ctx, resp.Header.GetRevision(), clock)
		}
		highest[i] = max(now.f, clock.Highest)
		return err
	})
	return maximum(highest), err
}

var (
	readFenceOp = request.Range(&pb.RangeRequest{Key: []byte(format.KeyFence)})
	readClockOp = request.Range(&pb.RangeRequest{Key: []byte(format.KeyClock)})
)

func readFence(ctx context.Context, m Member) (fence, error) {
	resp, err := m.KV.Range(ctx, &pb.RangeRequest{Key: []byte(format.KeyFence)})
	if err != nil {
		return fence{}, err
	}
	return parseFence(resp)
}

// swapFence replaces the fence record if it still equals from, and returns the
// resulting record.
func swapFence(ctx context.Context, m Member, from, to fence) (fence, error) {
	to.raw = format.Pair(to.epoch, to.f)
	resp, err := m.KV.Txn(ctx, swapRequest(from, to))
	switch {
	case err != nil:
		return fence{}, err
	case resp.Succeeded:
		return to, nil
	}
	return parseFence(resp.Responses[0].GetResponseRange())
}

func swapRequest(from, to fence) *pb.TxnRequest {
	return &pb.TxnRequest{
		Compare: []*pb.Compare{valueIs(format.KeyFence, from.raw)},
		Success: []*pb.RequestOp{request.Set(format.KeyFence, format.Pair(to.epoch, to.f))},
		Failure: []*pb.RequestOp{readFenceOp},
	}
}

var errMissing = fmt.Errorf("%w: a record of the member is missing", format.ErrMalformed)

func parseFence(resp *pb.RangeResponse) (now fence, err error) {
	if len(resp.Kvs) == 0 {
		return now, errMissing
	}
	now.raw = resp.Kvs[0].Value
	now.epoch, now.f, err = format.ParsePair(now.raw)
	return now, err
}

func maximum(ns []int64) (highest int64) {
	for _, n := range ns {
		highest = max(highest, n)
	}
	return highest
}
