package crosstxn

import (
	"context"
	"errors"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/metaetcd/metaetcd/internal/cluster/member"
	"github.com/metaetcd/metaetcd/internal/kv/translate"
	"github.com/metaetcd/metaetcd/internal/log/feed"
	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// loadHeaders completes the keys of compared ranges that were read without values. A key's
// revisions, as clients see them, are stored in a header in its value. Loading the headers can be
// slow while other writers wait for the locks, so loadHeaders returns errUnavailable if a member
// stops responding.
func (x *twoPhaseTxn) loadHeaders(ctx context.Context) error {
	for i, l := range x.locked {
		if len(l.KeysOnly) == 0 {
			continue
		}
		m := x.runner.cfg.Members[x.participants[i].Member]
		readCtx, stop := x.whileAvailable(ctx, m)
		err := x.runner.cfg.Reads.FillHeaders(readCtx, m, l.KeysOnly, l.MemberRev, len(x.participants[i].Compared) == 1)
		switch {
		case err == nil:
		case errors.Is(err, rpctypes.ErrGRPCCompacted):
			// The member was compacted after it was locked. Retry instead of reporting the
			// compaction, because the user did not ask for a past revision.
			err = errRetry
		case ctx.Err() == nil && readCtx.Err() != nil:
			err = errUnavailable
		}
		stop()
		if err != nil {
			return err
		}
	}
	return nil
}

// whileAvailable returns a context that is canceled when the member stops
// responding. It polls the member until stop is called.
func (x *twoPhaseTxn) whileAvailable(ctx context.Context, m *member.Member) (availCtx context.Context, stop func()) {
	availCtx, stop = context.WithCancel(ctx)
	x.runner.cfg.Stopper.Spawn(func() {
		for syncutil.Pause(availCtx, feed.MinLockTTL) == nil {
			pollCtx, cancel := x.timeout.Limit(availCtx)
			_, err := m.Revision(pollCtx)
			cancel()
			if err != nil && availCtx.Err() == nil {
				m.MarkSuspect()
				stop()
			}
		}
	})
	return availCtx, stop
}

// checkReads checks that the revisions which the run's reads ask for can be read. The check may
// have to wait for an unavailable member. If it is slow, checkReads releases the locks and latches,
// finishes waiting, and returns errRetry to restart the transaction.
func (x *twoPhaseTxn) checkReads(ctx context.Context, f *feed.Feed, run *translate.Run) error {
	waitCtx, cancel := context.WithTimeout(ctx, feed.MinLockTTL)
	defer cancel()
	err := x.runner.cfg.Reads.CheckReads(waitCtx, f, run)
	if err != nil && waitCtx.Err() != nil && ctx.Err() == nil {
		x.abandon() //nolint:contextcheck // locks are released even if ctx has ended
		x.unlatch()
		err = x.runner.cfg.Reads.CheckReads(ctx, f, run)
		if err == nil || errors.Is(err, rpctypes.ErrGRPCCompacted) {
			// Start over, and do not report a compaction. The locks were released, so the next
			// attempt may take a branch without these reads.
			return errRetry
		}
	}
	if f.IsEndError(err) {
		return errRetry
	}
	return err
}

// leasesLive reports whether every lease to which the run attaches a key is still alive.
func (x *twoPhaseTxn) leasesLive(ctx context.Context, locked *translate.Cross, run *translate.Run) (bool, error) {
	attachments, live := locked.Attachments(run)
	for _, a := range attachments {
		if ok, err := x.runner.cfg.Reads.ConfirmLease(ctx, a); !ok {
			return false, err
		}
	}
	return live, nil
}
