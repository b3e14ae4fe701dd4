package lease

import (
	"context"
	"errors"
	"fmt"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/metaetcd/metaetcd/internal/etcd/wire"
	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// state is where an attempt to revoke or reap a lease has left it.
type state int

const (
	// stateDone needs no further attempt.
	stateDone state = iota
	// stateBusy needs one after a backoff. A cross-member transaction holds the
	// lease, something changed during the attempt, or a member has only just
	// become unavailable.
	stateBusy
	// stateTaken means that a background reaper has yielded to another process.
	// A call that shared its reap goes on as in stateBusy.
	stateTaken
	// stateMemberDown needs an attempt when any member returns. The work on
	// the available members is done.
	stateMemberDown
	// stateMemberFull fails a call. The work on the other members is done, and
	// the background reapers continue once the member has space.
	stateMemberFull
)

// outcome is the state after an attempt, and why that is not stateDone.
type outcome struct {
	state state
	cause error
}

// outcomeOf returns the outcome of a reap whose steps returned err, or else err.
// The order matters, because a fullError also matches wire.ErrUnavailable.
func outcomeOf(err error) (outcome, error) {
	full, isFull := errors.AsType[fullError](err)
	switch {
	case errors.Is(err, errMoved):
		return outcome{stateBusy, err}, nil
	case isFull:
		return outcome{stateMemberFull, full.error}, nil
	case errors.Is(err, wire.ErrUnavailable):
		return outcome{stateMemberDown, err}, nil
	}
	return outcome{}, err
}

// untilDone is the retry loop of every call that waits for the end of a lease.
// Each attempt belongs to one epoch. If that ends, untilDone waits for the next,
// which may take a rebuild of the clock.
func (l *Lessor) untilDone(
	ctx context.Context, attempt func(ctx context.Context, epoch int64, guard []*pb.Compare) (outcome, error),
) error {
	ctx, cancel := l.stopper.WithContext(ctx)
	defer cancel()
	for retry := (syncutil.Backoff{}); ; {
		before := l.availability()
		epoch, guard := l.cfg.Clock.EpochGuard()
		out, err := attempt(ctx, epoch, guard)
		switch {
		case errors.Is(err, errEpoch):
			if err := l.sync(ctx); err != nil {
				return err
			}
			continue
		case err != nil, out.state == stateDone:
			return err
		case out.state == stateMemberFull:
			return out.cause
		case out.state == stateMemberDown:
			l.awaitRecovery(ctx, before)
		}
		if !retry.Wait(ctx) {
			return fmt.Errorf("%w (last error: %s)", ctx.Err(), out.cause.Error())
		}
	}
}
