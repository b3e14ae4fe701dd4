package feed

import (
	"context"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/log/mergedlog"
	"github.com/metaetcd/metaetcd/internal/testutil/kvtest"
)

// The outcome of a write that was in flight between two feeds is found in the
// member's history or, after compaction, in its remaining state.
func TestInDoubtWriteIsResolvedAcrossFeeds(t *testing.T) {
	const key = "k"
	for name, tt := range map[string]struct {
		commits, again bool // the write commits; a later one overwrites it
		compact        bool // compact the member afterwards
		want           mergedlog.OutcomeKind
		err            error
	}{
		"it commits":                            {commits: true, want: mergedlog.Committed},
		"it commits, and the key was put again": {commits: true, again: true, want: mergedlog.Committed},
		"it never commits":                      {want: mergedlog.Dead},
		"only another write of the key commits": {again: true, want: mergedlog.Dead},
		"compacted: the key still shows it":     {commits: true, compact: true, want: mergedlog.Committed},
		"compacted: the key was overwritten":    {commits: true, again: true, compact: true, err: mergedlog.ErrForgotten},
		"compacted: it cannot have committed":   {compact: true, want: mergedlog.Dead},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				w := newFeedHarness(t)
				s := w.members[0]
				s.KeepHistory()
				f := w.open()
				stamp, epoch, err := w.cfg.Clock.Take(t.Context(), 1)
				require.NoError(t, err)
				ops := putOps(key, epoch, stamp)
				w.cfg.InDoubt.Track(0, epoch, mergedlog.Sent{Stamp: stamp, Txn: &pb.TxnRequest{Success: ops}})
				defer w.cfg.InDoubt.Untrack(0, epoch, stamp)
				f.Close()

				if tt.commits {
					w.txn(0, ops...)
				}
				if tt.again {
					w.write(0, key)
				}
				if tt.compact {
					w.txn(0, kvtest.Put(format.KeyLock, "")) // a revision without a stamp
					_, err := s.Client(nil).Compact(t.Context(), &pb.CompactionRequest{Revision: s.Revision()})
					require.NoError(t, err)
					w.streams[0].disconnect(s.Revision())
				}
				w.open()
				ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
				defer cancel()
				out, err := w.cfg.InDoubt.Outcome(ctx, 0, epoch, stamp)
				require.ErrorIs(t, err, tt.err)
				require.Equal(t, tt.want, out.Kind)
			})
		})
	}
}

// A process that has never heard from a member must search its history from the start.
func TestInDoubtWriteIsResolvedOnAMemberThatWasNeverSeen(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newFeedHarness(t)
		s := w.members[0]
		s.KeepHistory()
		w.write(0, "earlier")
		stamp, epoch, err := w.cfg.Clock.Take(t.Context(), 1)
		require.NoError(t, err)
		w.cfg.InDoubt.Track(0, epoch, mergedlog.Sent{Stamp: stamp, Txn: &pb.TxnRequest{Success: putOps("k", epoch, stamp)}})
		defer w.cfg.InDoubt.Untrack(0, epoch, stamp)
		_, err = s.Client(nil).Compact(t.Context(), &pb.CompactionRequest{Revision: s.Revision()})
		require.NoError(t, err)
		w.streams[0].disconnect(s.Revision())

		f := w.open()
		ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
		defer cancel()
		out, err := w.cfg.InDoubt.Outcome(ctx, 0, epoch, stamp)
		require.NoError(t, err)
		require.Equal(t, mergedlog.Dead, out.Kind)
		require.NoError(t, f.Log.WaitClosed(ctx, stamp))
	})
}
