package lease

import (
	"context"
	"crypto/rand"
	"errors"
	"slices"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"golang.org/x/sync/errgroup"

	"github.com/metaetcd/metaetcd/internal/clock"
	"github.com/metaetcd/metaetcd/internal/cluster/request"
	"github.com/metaetcd/metaetcd/internal/cluster/wire"
	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// Brought is a lease that another etcd has granted, as it was there. Times are in seconds.
type Brought struct {
	ID, TTL   int64
	Remaining int64 // at least 1
}

// leastRest is what is left of a lease at least, in seconds, if its TTL is not less: one that runs out before there is a clock would have its whole
// TTL again.
const leastRest = 30

// keyBringer names the call of Bring that may write to the coordinator. It stays there.
const keyBringer = clock.Prefix + "bringer"

var errNotMine = errors.New("a meta cluster uses it, or another import has taken it over")

// Bring starts what is left of leases on a coordinator that has no clock yet, in place of all that it had, and returns the records that every
// member must have before there is one.
//
// It writes nothing where there is a clock, nor after a later import has called it. owns fails when another import has taken over the members: each does
// that before it calls Bring.
//
// A timer cannot be started half way. So the sentinel of such a lease hangs on another timer at first, which runs for the rest. Its own is started
// with the clock (Restore); the first renewal, and a revocation, move the sentinel there. If the coordinator loses its data before, the
// lease has its whole TTL again, as any other.
func Bring(
	ctx context.Context, kv pb.KVClient, timers pb.LeaseClient, owns func(context.Context) error, leases []Brought,
) (map[int64]format.LeaseRecord, error) {
	recs := make(map[int64]format.LeaseRecord, len(leases))
	for _, l := range leases {
		recs[l.ID] = format.LeaseRecord{Grant: newGrant(), TTL: l.TTL, Brought: true}
	}
	send := func(req *pb.TxnRequest) (*pb.TxnResponse, error) {
		resp, err := syncutil.Retry(ctx, retryTransient, func(ctx context.Context) (*pb.TxnResponse, error) { return kv.Txn(ctx, req) })
		if err == nil && !resp.Succeeded {
			err = errNotMine
		}
		return resp, wire.Name("", err)
	}
	mine, err := beginBringing(ctx, send, owns)
	for part := range slices.Chunk(leases, restoredAtOnce) {
		if err != nil {
			break
		}
		// One that has run out before it had its sentinel is started again, with those beside it.
		err = retryExpired.Do(ctx, func(ctx context.Context) error {
			req, err := startRests(ctx, timers, part, recs)
			if err == nil {
				req.Compare = mine
				_, err = send(req)
			}
			return err
		})
	}
	return recs, err
}

// beginBringing removes all sentinels, and returns what holds until somebody else begins or there is a clock.
//
// The record is read before owns is asked. So if this import has lost the members, either owns says so, or the one that has them begins after the
// record was read: then this one cannot replace its record.
func beginBringing(
	ctx context.Context, send func(*pb.TxnRequest) (*pb.TxnResponse, error), owns func(context.Context) error,
) (mine []*pb.Compare, err error) {
	key, name := []byte(keyBringer), []byte(rand.Text())
	for {
		resp, err := send(&pb.TxnRequest{Compare: []*pb.Compare{clock.None()}, Success: []*pb.RequestOp{getOp(key, nil)}})
		if err != nil {
			return nil, err
		}
		var before int64
		for _, kv := range resp.Responses[0].GetResponseRange().Kvs {
			before = kv.ModRevision
		}
		if err := owns(ctx); err != nil {
			return nil, err
		}
		_, err = send(&pb.TxnRequest{Compare: []*pb.Compare{clock.None(), request.ModIs(key, before)}, Success: []*pb.RequestOp{
			putOp(key, name, 0), request.Delete(&pb.DeleteRangeRequest{Key: []byte(sentinelPrefix), RangeEnd: []byte(sentinelEnd)}),
		}})
		if !errors.Is(err, errNotMine) {
			return []*pb.Compare{clock.None(), request.ValueIs(key, name)}, err
		}
	}
}

// startRests starts timers for what is left of some leases, and returns what puts the sentinels onto them.
func startRests(ctx context.Context, timers pb.LeaseClient, part []Brought, recs map[int64]format.LeaseRecord) (*pb.TxnRequest, error) {
	req := &pb.TxnRequest{Success: make([]*pb.RequestOp, len(part))}
	g, gctx := errgroup.WithContext(ctx)
	g.SetLimit(grantsAtOnce)
	for i, l := range part {
		g.Go(func() error {
			rest, err := syncutil.Retry(gctx, retryTransient, func(ctx context.Context) (*pb.LeaseGrantResponse, error) {
				return timers.LeaseGrant(ctx, &pb.LeaseGrantRequest{ID: newGrant(), TTL: max(l.Remaining, min(l.TTL, leastRest))})
			})
			if err == nil {
				req.Success[i] = putOp(sentinelKey(l.ID), recs[l.ID].Encode(), rest.ID)
			}
			return wire.Name("", err)
		})
	}
	return req, g.Wait()
}

// own moves the sentinel of a lease that was brought onto the lease's own timer, so that renewing or stopping that one counts. errGone: the grant has
// no sentinel any more.
func (l *Lessor) own(ctx context.Context, id int64, rec format.LeaseRecord) error {
	if !l.hasRest(rec) {
		return nil
	}
	key := sentinelKey(id)
	for {
		resp, err := l.with(ctx, l.ofCoordinator, &pb.TxnRequest{
			Compare: []*pb.Compare{request.ValueIs(key, rec.Encode())},
			Success: []*pb.RequestOp{putOp(key, rec.Encode(), rec.Grant)},
		})
		switch {
		case err == nil && !resp.Succeeded:
			return errGone
		case err == nil:
			l.owned.Store(rec.Grant, struct{}{})
			return nil
		case !errors.Is(err, rpctypes.ErrGRPCLeaseNotFound):
			return err
		}
		if _, err := l.startTimer(ctx, rec.Grant, rec.TTL); err != nil && !errors.Is(err, errGone) {
			return err
		}
	}
}

// hasRest reports whether the sentinel of a lease may hang on another timer than its own.
func (l *Lessor) hasRest(rec format.LeaseRecord) bool {
	if !rec.Brought {
		return false
	}
	_, owned := l.owned.Load(rec.Grant)
	return !owned
}

// counting reads the timer that a lease ends with. A TTL of -1: there is none.
func (l *Lessor) counting(ctx context.Context, id int64, rec format.LeaseRecord) (*pb.LeaseTimeToLiveResponse, error) {
	if !l.hasRest(rec) {
		return l.timer(ctx, rec.Grant)
	}
	resp, err := l.coordinator(ctx, &pb.TxnRequest{
		Compare: []*pb.Compare{request.ValueIs(sentinelKey(id), rec.Encode())}, Success: []*pb.RequestOp{getOp(sentinelKey(id), nil)},
	})
	if err != nil {
		return nil, err
	}
	if !resp.Succeeded { // its own timer may run nevertheless
		return &pb.LeaseTimeToLiveResponse{TTL: -1}, nil
	}
	return l.timer(ctx, resp.Responses[0].GetResponseRange().Kvs[0].Lease)
}
