package lease

import (
	"context"
	"errors"
	"slices"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/metaetcd/metaetcd/internal/etcd/request"
	"github.com/metaetcd/metaetcd/internal/etcd/wire"
	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/observe/tracing"
	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// required names the members that must have a grant's record before the caller
// goes on. The others are skipped if they are unavailable, full or late.
type required struct {
	members []int
	// late requires late members too. A caller that chose the lease's id needs
	// that, because one of them may have an older grant that the cache lacks.
	late bool
	// newGrant also skips the members whose space reserves refuse leases.
	newGrant bool
}

// putRecords puts a grant's record on every member that has none for the lease. It
// returns the record that each member has then, which may belong to an older grant,
// or nil if the member was skipped. It returns errEpoch if a member is in another
// epoch.
func (l *Lessor) putRecords(
	ctx context.Context, epoch, id int64, rec format.LeaseRecord, need required,
) ([]*entry, error) {
	key, guard := format.LeaseKey(id), request.InEpoch(epoch)
	refusals := make([]error, len(l.cfg.Members))
	write, err := l.startWrite(ctx, l.puts, id, func(i int) *pb.TxnRequest {
		if need.newGrant && !slices.Contains(need.members, i) {
			if refusals[i] = checkReserve(l.cfg.Members[i]); refusals[i] != nil {
				return nil
			}
		}
		return &pb.TxnRequest{
			Compare: append([]*pb.Compare{request.Absent(key, nil)}, guard...),
			Success: []*pb.RequestOp{putOp(key, rec.Encode(), 0)},
			Failure: ifHolds(guard, getOp(key, nil)),
		}
	})
	if err != nil {
		return nil, err
	}
	found, stragglers := make([]*entry, len(l.cfg.Members)), syncutil.NewStragglers()
	err = l.forAvailable(ctx, need.members, func(ctx context.Context, i int) error {
		if refusals[i] != nil {
			return refusals[i]
		}
		late := stragglers.Late()
		if need.late || slices.Contains(need.members, i) {
			late = nil
		}
		var has entry
		done := make(chan error) // unbuffered: the write must learn whether it was late
		putting, cancel := context.WithCancel(tracing.Follow(l.stopper.Context(), ctx))
		l.stopper.Spawn(func() {
			defer cancel()
			var err error
			has, err = l.finishPut(putting, write, i, id, rec)
			select {
			case done <- err:
			case <-putting.Done():
			case <-late:
				if err == nil { // Otherwise, or after an error, the first put there does this.
					_ = l.Prepare(putting, i, id, false)
				}
			}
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

// finishPut waits for the write of putRecords on a member, and returns the record
// that the member has then.
func (l *Lessor) finishPut(ctx context.Context, write *recordWrite, member int, id int64, rec format.LeaseRecord) (entry, error) {
	resp, err := l.finishWrite(ctx, write, member)
	if err != nil {
		return entry{}, err
	}
	if resp.Succeeded {
		l.cache.Learn(member, resp.Header.Revision, id, rec, true)
		return entry{rec: rec, rev: resp.Header.Revision}, nil
	}
	t, err := nestedResponse(resp)
	if err != nil {
		return entry{}, err
	}
	found, _, err := parseRecord(t.Responses[0].GetResponseRange())
	return entry{rec: found, rev: resp.Header.Revision}, err
}

// Confirm reports whether keys may be attached under a live record that the
// caller has seen on a member. A late write can put a record there after its
// lease was reaped, so the record alone does not prove that. A sentinel that is
// seen after the record does: whoever reaps the lease later finds the record.
// The cache remembers the answer for as long as the record is unchanged.
func (l *Lessor) Confirm(ctx context.Context, member int, id, g, mod int64) (bool, error) {
	if known, ok := l.cache.Confirmed(member, id); ok && known == mod {
		return true, nil
	}
	s, alive, err := l.sentinel(ctx, id)
	if err != nil || !alive || s.Grant != g {
		return false, err
	}
	l.cache.confirm(member, grant{id, g}, mod)
	return true, nil
}

// Prepare makes Cache.Confirmed report a member's record of a lease, if keys may
// be attached under it. It reads the record if stale is set or none is cached.
func (l *Lessor) Prepare(ctx context.Context, member int, id int64, stale bool) (err error) {
	if _, cached := l.cache.entry(member, id); stale || !cached {
		_, _, err = l.readRecord(ctx, l.serving, member, id)
	}
	if e, cached := l.cache.entry(member, id); err == nil && cached && !e.rec.Dead {
		_, err = l.Confirm(ctx, member, id, e.rec.Grant, e.mod)
	}
	return err
}
