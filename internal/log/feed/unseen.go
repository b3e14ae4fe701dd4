package feed

import (
	"context"
	"errors"
	"fmt"
	"slices"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/metaetcd/metaetcd/internal/cluster/member"
	"github.com/metaetcd/metaetcd/internal/etcd/request"
	"github.com/metaetcd/metaetcd/internal/etcd/wire"
	"github.com/metaetcd/metaetcd/internal/log/history"
	"github.com/metaetcd/metaetcd/internal/log/mergedlog"
	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// recoverUnseen resolves the writes that this process sent to a member before the feed opened, and
// whose outcome is still unknown. It reads the member revisions that precede this feed's stream and
// that no earlier stream delivered. A write's mark could be in those revisions, so its absence from
// the streams proves nothing.
func (f *Feed) recoverUnseen(ctx context.Context, m *member.Member) error {
	past := m.History()
	inDoubt := f.cfg.InDoubt
	for {
		u, missing := inDoubt.Unseen(m.Index)
		if !missing {
			return nil
		}
		// u.After is 0 if the process had never heard from the member, but etcd reads revision 0 as
		// its current revision. So use 1, the revision of an empty etcd.
		after := max(u.After, 1)
		err := f.observeState(ctx, m, u, after)
		if err == nil {
			err = past.Watch(ctx, after+1, false, func(r mergedlog.MemberRevision) (bool, error) {
				return inDoubt.ObserveRevision(m.Index, r), nil
			})
		} else if errors.Is(err, rpctypes.ErrGRPCCompacted) {
			// Open a watch, because only a watch's error says at which revision the member is
			// compacted.
			err = past.Watch(ctx, after, false, func(mergedlog.MemberRevision) (bool, error) { return false, nil })
			// The watch reached a server that has not applied the compaction yet, so pause and try
			// again.
			if err == nil {
				err = syncutil.Pause(ctx, streamRetry)
			}
		}
		if gone, ok := errors.AsType[*history.MemberCompactedError](err); ok {
			err = f.observeState(ctx, m, u, gone.Rev)
		}
		if err != nil && !errors.Is(err, rpctypes.ErrGRPCCompacted) {
			return fmt.Errorf("metaetcd: member %s: resolving in-doubt writes: %w", m.Name, err)
		}
	}
}

// observeState reads, at member revision rev, the keys that can show the outcomes of the in-doubt
// writes, and passes their values to InDoubtWrites.ObserveState.
func (f *Feed) observeState(ctx context.Context, m *member.Member, u mergedlog.Unseen, rev int64) error {
	keys, marks, marksEnd := mergedlog.MarkRecords()
	reads := []*pb.RequestOp{request.Range(&pb.RangeRequest{Key: marks, RangeEnd: marksEnd, Revision: rev})}
	for _, key := range slices.Concat(keys, u.Keys) {
		reads = append(reads, request.Range(&pb.RangeRequest{Key: key, Revision: rev}))
	}
	var kvs []*mvccpb.KeyValue
	for batch := range slices.Chunk(reads, f.cfg.MaxTxnOps) {
		resp, err := wire.RetryTransient(ctx, func(ctx context.Context) (*pb.TxnResponse, error) {
			return m.Txn(ctx, &pb.TxnRequest{Success: batch})
		})
		if err != nil {
			return err
		}
		for _, r := range resp.Responses {
			kvs = append(kvs, r.GetResponseRange().GetKvs()...)
		}
	}
	f.cfg.InDoubt.ObserveState(m.Index, rev, kvs)
	return nil
}
