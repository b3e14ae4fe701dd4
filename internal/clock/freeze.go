package clock

import (
	"bytes"
	"context"
	"errors"
	"slices"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.uber.org/zap"

	"github.com/metaetcd/metaetcd/internal/etcd/request"
	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// A freeze stops all writes so that the topology can change; see admin/freeze. The
// freezer deletes the clock (suspend.go) and raises the members to an epoch that never
// has one. This file is the side of the other processes. Any of them ends the freeze by
// rebuilding the clock in the next epoch, after which the freezer's requests fail their
// guards.

// ErrSuperseded means that the topology has changed since a component was created.
// The request that fails with it has had no effect, and can be routed again.
var ErrSuperseded = errors.New("metaetcd: the topology has changed")

// ErrOvertaken means that another process has ended a freeze, or the epoch that
// it was to end.
var ErrOvertaken = errors.New("metaetcd: another process has started a new epoch")

// Layout ties a Clock to one version of the topology. The zero Layout is the
// first version, without checks.
type Layout struct {
	// Version is 0 or 1 for the first. The clock adopts no epoch of another.
	Version int64
	// Record is stored on the coordinator with each clock that is created, if it
	// is not nil; see ReadLayout.
	Record []byte
	// Prepare is called during a rebuild. It must fail with ErrSuperseded if a
	// member has a later version, and otherwise complete this one on them all.
	Prepare func(ctx context.Context) error
	// OnSuperseded is called before a call fails with ErrSuperseded.
	OnSuperseded func()
	// Finish is called by a rebuild that finds the intent of a Suspension after its
	// freeze has expired. It returns true once the intent is gone. It may be nil.
	Finish func(ctx context.Context) bool
}

const (
	// FreezeTimeout is how long other processes wait for a freezer.
	FreezeTimeout = 2 * time.Second
	// freezePollInterval is how often they check whether it has finished.
	freezePollInterval = 5 * time.Millisecond
)

// PrepareFreeze makes the members' Highest quick, and returns a copy of the members. Its
// first call may search a member's history, and later ones remember the result.
func (c *Clock) PrepareFreeze(ctx context.Context) []Member {
	_, _ = c.readStart(ctx, c.Epoch()) // The freeze reports any failure.
	return slices.Clone(c.cfg.Members)
}

// endClock returns operations that delete the clock of an epoch, and record that the
// coordinator has lost nothing else.
func endClock(epoch int64) []*pb.RequestOp {
	// etcd rejects a transaction that puts a key within a range that it deletes.
	return []*pb.RequestOp{
		deleteRecords(clockPrefix, keyRevoked), request.Set(keyRevoked, encodeClaim(epoch)), deleteRecords(keyRevoked+"\x00", clockEnd),
	}
}

// sender sends one transaction to a coordinator.
type sender func(context.Context, *pb.TxnRequest) (*pb.TxnResponse, error)

// senderTo returns a sender for a caller that has no Clock.
func senderTo(coordinator pb.KVClient) sender {
	return func(ctx context.Context, req *pb.TxnRequest) (*pb.TxnResponse, error) {
		ctx, cancel := context.WithTimeout(ctx, rpcTimeout)
		defer cancel()
		resp, err := coordinator.Txn(ctx, req)
		return resp, coordinatorError(err)
	}
}

// AwaitThaw waits until no freezer asks other processes to wait. It ends the freeze
// of a freezer that shows no activity for FreezeTimeout. Safety does not depend on
// it: a rebuild that starts earlier makes the freeze fail.
func AwaitThaw(ctx context.Context, coordinator pb.KVClient, log *zap.Logger) error {
	return awaitThaw(ctx, senderTo(coordinator), log)
}

func (c *Clock) awaitThaw(ctx context.Context) error { return awaitThaw(ctx, c.exchange, c.log) }

func awaitThaw(ctx context.Context, send sender, log *zap.Logger) error {
	var last []byte
	for since := time.Now(); ; {
		resp, err := send(ctx, request.Only(request.Get(keyFrozen)))
		if err != nil {
			return err
		}
		switch note := request.Found(resp.Responses[0]); {
		case note == nil:
			return nil
		case !bytes.Equal(note.Value, last):
			last, since = note.Value, time.Now()
		case time.Since(since) >= FreezeTimeout:
			log.Warn("a change of the topology takes too long; ending its freeze", zap.Duration("after", FreezeTimeout))
			_, err := send(ctx, &pb.TxnRequest{
				Compare: []*pb.Compare{valueIs(keyFrozen, last)},
				Success: []*pb.RequestOp{deleteRecords(keyFrozen, "")},
			})
			return err
		}
		if err := syncutil.Pause(ctx, freezePollInterval); err != nil {
			return err
		}
	}
}

// prepareLayout calls Layout.Prepare.
func (c *Clock) prepareLayout(ctx context.Context) error {
	if c.cfg.Layout.Prepare == nil {
		return nil
	}
	err := c.cfg.Layout.Prepare(ctx)
	if errors.Is(err, ErrSuperseded) {
		return c.superseded()
	}
	return err
}

func (c *Clock) superseded() error {
	if c.cfg.Layout.OnSuperseded != nil {
		c.cfg.Layout.OnSuperseded()
	}
	return ErrSuperseded
}

// ReadLayout returns the Layout.Record that a coordinator has, or nil. It may be
// outdated. A process needs it if all members that it knows have left.
func ReadLayout(ctx context.Context, coordinator pb.KVClient) ([]byte, error) {
	ctx, cancel := context.WithTimeout(ctx, rpcTimeout)
	defer cancel()
	resp, err := coordinator.Range(ctx, &pb.RangeRequest{Key: []byte(keyLayout)})
	for _, kv := range resp.GetKvs() {
		return kv.Value, nil
	}
	return nil, err
}
