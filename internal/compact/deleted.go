package compact

import (
	"context"
	"errors"
	"slices"
	"sync/atomic"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.uber.org/zap"
	"golang.org/x/sync/errgroup"
	"google.golang.org/protobuf/proto"

	"github.com/metaetcd/metaetcd/internal/cluster/member"
	"github.com/metaetcd/metaetcd/internal/etcd/request"
	"github.com/metaetcd/metaetcd/internal/etcd/wire"
	"github.com/metaetcd/metaetcd/internal/keyspace"
)

// A plan keeps the state before the compacted revision R, because a watch from R
// needs it for R's events. The state before R includes the values that R has deleted.
// etcd frees those values, and a user who deletes keys and compacts at once relies on
// that: in a full store, no later write may ever come. So after a large delete, a
// member that is short of space is compacted as for R+1. Reads at R still work, but a
// watch that has yet to receive R may be overtaken. A member with space keeps the
// values until the next compaction.

const (
	// largeDelete is the size, in bytes on one member, from which that is done.
	largeDelete = 256 << 10
	// maxSizeReads limits the concurrent reads of deleted keys, and maxSizeKeys the
	// keys of each.
	maxSizeReads = 32
	maxSizeKeys  = wire.MaxScanValues
)

// compactMember compacts a member at the member revision that is planned for rev, or
// further if that frees a large delete.
func (c *Compactor) compactMember(ctx context.Context, m *member.Member, rev, at int64, physical bool) error {
	deleted, last, err := m.DeletesAfter(ctx, at, rev)
	var large bool
	if err == nil {
		large, err = isLarge(ctx, m, deleted, at)
	}
	if err != nil { // Usually the member is compacted further already.
		c.Logger.Debug("failed to read what the compacted revision has deleted", zap.String("member", m.Name), zap.Error(err))
	}
	if large && c.isShortOfSpace(ctx, m) {
		at = last
	}
	return m.Compact(ctx, at, physical)
}

// isShortOfSpace reports whether a member is full, or one of its servers has used half
// of its quota.
func (c *Compactor) isShortOfSpace(ctx context.Context, m *member.Member) bool {
	ctx, cancel := context.WithTimeout(ctx, c.Timeout)
	defer cancel()
	halfFull := func(r wire.Reply[wire.Report]) bool {
		quota := wire.Quota(r.Value.Status)
		return quota > 0 && r.Value.Status.GetDbSize() >= quota/2
	}
	return slices.ContainsFunc(c.ServersOf(m.Name).Survey(ctx, wire.ShortWait), halfFull) || m.Full(ctx)
}

// errLarge ends the reads of isLarge.
var errLarge = errors.New("the delete is large")

// isLarge reports whether the deleted keys took largeDelete bytes at a member revision.
func isLarge(ctx context.Context, m *member.Member, deleted []keyspace.Range, at int64) (bool, error) {
	reads, ctx := errgroup.WithContext(ctx)
	reads.SetLimit(maxSizeReads)
	read := func(req *pb.RangeRequest) (*pb.RangeResponse, error) {
		return wire.RetryTransient(ctx, func(ctx context.Context) (*pb.RangeResponse, error) { return m.RangeAt(ctx, req) })
	}
	var size atomic.Int64
	for _, keys := range deleted {
		if ctx.Err() != nil {
			break
		}
		reads.Go(func() error {
			req := &pb.RangeRequest{Key: keys.Key, RangeEnd: keys.End, Revision: at, Limit: maxSizeKeys}
			for page, err := range request.Pages(req, read) {
				if err != nil {
					return err
				}
				if size.Add(int64(proto.Size(page))) >= largeDelete {
					return errLarge
				}
			}
			return nil
		})
	}
	err := reads.Wait()
	if errors.Is(err, errLarge) {
		return true, nil
	}
	return false, err
}
