package authstore

import (
	"context"
	"errors"
	"fmt"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/metaetcd/metaetcd/internal/clock"
	"github.com/metaetcd/metaetcd/internal/etcd/request"
	"github.com/metaetcd/metaetcd/internal/etcd/wire"
	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// The coordinator has a copy of the users and roles. It stands in for members
// that are full, and serves the requests that need no member.

// The records of the copy.
const (
	copyVersion = "version"
	copyState   = "state"
	copyTurn    = "turn" // see commitOnCopy
)

// copyKey returns the key of a record. It names the meta cluster, so the copy
// can be read while the coordinator has no clock to vouch for it.
func (v View) copyKey(record string) []byte {
	return fmt.Appendf(nil, "%sauth/%x/%s", clock.Prefix, v.ClusterID, record)
}

// onCoordinator runs a transaction on the coordinator.
func (v View) onCoordinator(ctx context.Context, req *pb.TxnRequest) (*pb.TxnResponse, error) {
	resp, err := v.Coordinator.Txn(ctx, req)
	return resp, wire.WithMember("", err)
}

// copyReading is the result of readCopy.
type copyReading struct {
	format.Auth
	turn       int64 // the mod revision of copyTurn
	endedEpoch int64 // the clock's epoch if the coordinator has left it, or else 0
}

// readCopy reads the version of the copy and, if asked, its state.
func (v View) readCopy(ctx context.Context, state bool) (c copyReading, err error) {
	get := func(record string) *pb.RequestOp { return request.Range(&pb.RangeRequest{Key: v.copyKey(record)}) }
	reads := []*pb.RequestOp{get(copyTurn), get(copyVersion)}
	if state {
		reads = append(reads, get(copyState))
	}
	epoch, guard := v.Clock.EpochGuard()
	resp, err := v.onCoordinator(ctx, &pb.TxnRequest{Compare: guard, Success: reads, Failure: reads})
	if err != nil {
		return c, err
	}
	if !resp.Succeeded {
		c.endedEpoch = epoch
	}
	for _, kv := range resp.Responses[0].GetResponseRange().GetKvs() {
		c.turn = kv.ModRevision
	}
	c.Auth, err = request.ParseAuth(resp.Responses[1:])
	return c, wire.WithMember("", err)
}

// ReadCopy returns the coordinator's copy of a meta cluster's users and roles. It
// needs no clock.
func ReadCopy(ctx context.Context, coordinator pb.KVClient, cluster uint64) (format.Auth, error) {
	v := View{Coordinator: coordinator, ClusterID: cluster}
	resp, err := v.onCoordinator(ctx, &pb.TxnRequest{Success: []*pb.RequestOp{
		request.Range(&pb.RangeRequest{Key: v.copyKey(copyVersion)}),
		request.Range(&pb.RangeRequest{Key: v.copyKey(copyState)}),
	}})
	if err != nil {
		return format.Auth{}, err
	}
	a, err := request.ParseAuth(resp.Responses)
	return a, wire.WithMember("", err)
}

// unlessCopyHas returns a transaction that runs ops unless the copy has a
// generation or a later one. Its compare holds in that case.
func (v View) unlessCopyHas(generation int64, ops ...*pb.RequestOp) *pb.TxnRequest {
	has := request.ValueAbove(v.copyKey(copyVersion), format.Number(generation))
	return &pb.TxnRequest{Compare: []*pb.Compare{has}, Failure: ops}
}

// raiseCopy is request.RaiseAuth for the copy.
func (v View) raiseCopy(a format.Auth) *pb.TxnRequest {
	return v.unlessCopyHas(a.Generation,
		request.Put(&pb.PutRequest{Key: v.copyKey(copyVersion), Value: a.Encode()}),
		request.Put(&pb.PutRequest{Key: v.copyKey(copyState), Value: a.State}))
}

// refreshFromCopy raises s.newest to the copy. It waits for the coordinator, but
// not for a change of the topology or the clock.
func (s *Store) refreshFromCopy(ctx context.Context) error {
	return persist.Do(ctx, func(ctx context.Context) error {
		v := s.cfg.Now()
		c, err := v.readCopy(ctx, false)
		if err == nil && c.Generation > s.newest.Load().Generation {
			if c, err = v.readCopy(ctx, true); err == nil {
				s.remember(c.Auth)
			}
		}
		switch {
		case err != nil:
		case c.endedEpoch != 0:
			s.endedEpoch.Raise(c.endedEpoch)
		case v.Unprotected:
			s.informed.Store(true)
		}
		return err
	})
}

var errUninformed = errors.New("metaetcd: no member has supplied the users and roles yet")

// LoadCopy is Load for a request that needs only the coordinator. Its result
// may lack changes that were made by an earlier release, or while the
// coordinator was full, or before it lost its data.
//
// If the meta cluster is Unprotected after LoadCopy, authentication was not
// enabled before the call, by any release.
func (s *Store) LoadCopy(ctx context.Context, known int64) (generation int64, value []byte, err error) {
	ctx, done := syncutil.Until(ctx, s.cfg.Stopper.Context())
	if err := done(s.refreshFromCopy(ctx)); err != nil {
		return 0, nil, err
	}
	if !s.informed.Load() {
		return 0, nil, errUninformed
	}
	generation, value = s.newerThan(known)
	return generation, value, nil
}
