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

// showHeads completes the pairs of compared ranges that were read without their values. That may take long, and others wait for the locks: it
// fails with errAway when a member does not answer any more.
func (x *crossing) showHeads(ctx context.Context) error {
	for i, l := range x.locked {
		if len(l.Bare) == 0 {
			continue
		}
		m := x.runner.cfg.Members[x.shares[i].Member]
		reading, stop := x.whileThere(ctx, m)
		err := x.runner.cfg.Reads.ShowHeads(reading, m, l.Bare, l.MemberRev, len(x.shares[i].Compared) == 1)
		switch {
		case err == nil:
		case errors.Is(err, rpctypes.ErrGRPCCompacted): // since it was locked; nobody has named a revision
			err = errAgain
		case ctx.Err() == nil && reading.Err() != nil:
			err = errAway
		}
		stop()
		if err != nil {
			return err
		}
	}
	return nil
}

// whileThere returns a context that ends when the member does not answer, which is looked at until stop is called.
func (x *crossing) whileThere(ctx context.Context, m *member.Member) (there context.Context, stop func()) {
	there, stop = context.WithCancel(ctx)
	x.runner.cfg.Life.Spawn(func() {
		for syncutil.Pause(there, feed.MinPatience) == nil {
			asking, cancel := context.WithTimeout(there, x.runner.cfg.Timeout)
			_, err := m.Revision(asking)
			cancel()
			if err != nil && there.Err() == nil {
				m.NoteAway()
				stop()
			}
		}
	})
	return there, stop
}

// checkReads checks the revisions that reads name. Whether one is there may depend on a member that is away: what is not known soon is waited for
// without locks and latches, and the transaction starts over.
func (x *crossing) checkReads(ctx context.Context, f *feed.Feed, run *translate.Run) error {
	soon, cancel := context.WithTimeout(ctx, feed.MinPatience)
	defer cancel()
	err := x.runner.cfg.Reads.CheckReads(soon, f, run)
	if err != nil && soon.Err() != nil && ctx.Err() == nil {
		x.abandon() //nolint:contextcheck // locks are given back whatever ends the attempt
		x.unlatch()
		err = x.runner.cfg.Reads.CheckReads(ctx, f, run)
		if err == nil || errors.Is(err, rpctypes.ErrGRPCCompacted) { // only under locks is it certain that this is what is read
			return errAgain
		}
	}
	if f.Overtook(err) {
		return errAgain
	}
	return err
}
