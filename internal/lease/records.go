package lease

import (
	"context"
	"errors"
	"slices"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/metaetcd/metaetcd/internal/cluster/request"
	"github.com/metaetcd/metaetcd/internal/cluster/wire"
	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/syncutil"
	"github.com/metaetcd/metaetcd/internal/tracing"
)

// required names the members that must have a grant's record before the caller
// goes on. The others are skipped if they are unavailable, full or late.
type required struct {
	members []int
	// late requires late members too. A caller that chose the lease's id needs
	// that, because one of them may have an older grant that the cache lacks.
	late bool
}

// putRecords puts a grant's record on every member that has none for the lease.
// It returns the record that each member has then, which may be that of an older
// grant, or nil if the member was skipped. It returns errEpoch if a member is in
// another epoch.
func (l *Lessor) putRecords(
	ctx context.Context, epoch, id int64, rec format.LeaseRecord, need required,
) ([]*format.LeaseRecord, error) {
	found, stragglers := make([]*format.LeaseRecord, len(l.cfg.Members)), syncutil.NewStragglers()
	err := l.forAvailable(ctx, need.members, func(ctx context.Context, i int) error {
		late := stragglers.Late()
		if need.late || slices.Contains(need.members, i) {
			late = nil
		}
		var has format.LeaseRecord
		done := make(chan error, 1)
		putting, cancel := context.WithCancel(tracing.Follow(l.stopper.Context(), ctx))
		l.stopper.Spawn(func() {
			defer cancel()
			var err error
			has, err = l.putRecord(putting, i, epoch, id, rec)
			done <- err
		})
		select {
		case err := <-done:
			if err == nil {
				found[i] = &has
				stragglers.Responded()
			}
			return err
		case <-late: // The write goes on, which saves the first put there a repeat of it.
			time.AfterFunc(requestTimeout, cancel)
			return wire.Unavailable(l.cfg.Members[i].Name)
		case <-ctx.Done():
			cancel()
			return wire.WithMember(l.cfg.Members[i].Name, ctx.Err())
		}
	})
	if errors.Is(err, wire.ErrUnavailable) {
		err = nil
	}
	return found, err
}

// putRecord puts a grant's record on a member, unless it has one for the lease.
// It returns the member's record.
func (l *Lessor) putRecord(
	ctx context.Context, member int, epoch, id int64, rec format.LeaseRecord,
) (format.LeaseRecord, error) {
	key, guard := format.LeaseKey(id), request.InEpoch(epoch)
	resp, err := l.sendBatched(ctx, l.memberWrites[member], &pb.TxnRequest{
		Compare: append([]*pb.Compare{request.Absent(key, nil)}, guard...),
		Success: []*pb.RequestOp{putOp(key, rec.Encode(), 0)},
		Failure: ifHolds(guard, getOp(key, nil)),
	})
	if err != nil {
		return rec, err
	}
	if resp.Succeeded {
		l.cache.Learn(member, resp.Header.Revision, id, rec, true)
		return rec, nil
	}
	t, err := nestedResponse(resp)
	if err != nil {
		return rec, err
	}
	found, _, err := parseRecord(t.Responses[0].GetResponseRange())
	return found, err
}

// Confirm reports whether keys may be attached under a live record that the
// caller has seen on a member. A late write can put a record there after its
// lease was reaped, so the record alone does not prove that. A sentinel that is
// seen after the record does: whoever reaps the lease later finds the record.
// The cache remembers the answer for as long as it has the record.
func (l *Lessor) Confirm(ctx context.Context, member int, id int64, rec format.LeaseRecord) (bool, error) {
	if known, ok := l.cache.Confirmed(member, id); ok && known == rec {
		return true, nil
	}
	s, alive, err := l.sentinel(ctx, id)
	if err != nil || !alive || s.Grant != rec.Grant {
		return false, err
	}
	l.cache.confirm(member, id, rec)
	return true, nil
}
