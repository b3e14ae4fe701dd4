package clock

import (
	"context"
	"crypto/rand"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/metaetcd/metaetcd/internal/cluster/request"
	"github.com/metaetcd/metaetcd/internal/cluster/wire"
	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// DistrustWait is how long after a freeze has begun some process may still trust
// its coordinator. It allows for clocks whose rates differ by a tenth.
const DistrustWait = trustPeriod * 11 / 10

// Handover prepares two coordinators for the freeze in which one takes the place
// of the other. Each of its steps is safe at any time, because a coordinator may
// always lose its clock. It is not safe for concurrent use.
type Handover struct {
	ClusterID uint64      // the meta cluster's id
	Old       pb.KVClient // nil if it does not respond
	New       pb.KVClient

	note  []byte
	ended bool
}

// CheckVacant returns a *ForeignCoordinatorError unless an etcd is empty, but for
// what a Handover of the meta cluster has left there or, if suspended is set, a
// Suspension.
func CheckVacant(ctx context.Context, etcd pb.KVClient, cluster uint64, suspended bool) error {
	if _, err := Inspect(ctx, etcd, cluster); err != nil {
		return err
	}
	ctx, cancel := context.WithTimeout(ctx, rpcTimeout)
	defer cancel()
	resp, err := etcd.Range(ctx, &pb.RangeRequest{Key: []byte{0}, RangeEnd: []byte{0}, KeysOnly: true, Limit: 4})
	for _, kv := range resp.GetKvs() {
		if key := string(kv.Key); key != keyIncarnation && key != keyFrozen && (!suspended || key != keyRevoked) {
			return &ForeignCoordinatorError{Key: kv.Key}
		}
	}
	return wire.WithMember("", err)
}

// Begin reserves the new coordinator for the meta cluster, and deletes the old
// one's clock if it can. On both it leaves the note of a freeze. Call it as the
// function between of Seize, and call Thaw afterwards.
func (h *Handover) Begin(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, rpcTimeout)
	defer cancel()
	h.note, h.ended = []byte(rand.Text()), false
	incarnation := func() *pb.RequestOp {
		return put(keyIncarnation, incarnationRecord{Nonce: rand.Text(), Cluster: h.ClusterID}.encode())
	}
	found, err := recordsFrom(h.New.Txn(ctx, &pb.TxnRequest{
		Compare: []*pb.Compare{request.Absent([]byte{0}, []byte{0})},
		Success: []*pb.RequestOp{incarnation(), readRecords},
		Failure: []*pb.RequestOp{readRecords},
	}))
	if err == nil && found.cluster() != h.ClusterID {
		return &ForeignCoordinatorError{Cluster: found.cluster()}
	}
	if err == nil {
		_, err = h.New.Txn(ctx, request.Only(put(keyFrozen, h.note)))
	}
	if err != nil || h.Old == nil {
		return wire.WithMember("", err)
	}
	// The new incarnation fails every rebuild that has begun there.
	_, err = h.Old.Txn(ctx, &pb.TxnRequest{Success: []*pb.RequestOp{
		deleteRecords(clockPrefix, keyIncarnation), incarnation(), deleteRecords(keyIncarnation+"\x00", clockEnd),
		put(keyFrozen, h.note),
	}})
	h.ended = err == nil
	return nil
}

// Ended reports whether Begin has deleted the old coordinator's clock.
func (h *Handover) Ended() bool { return h.ended }

// AwaitDistrust returns once no read relies on the old coordinator's clock. Call
// it when all members are frozen.
func (h *Handover) AwaitDistrust(ctx context.Context) error {
	if h.ended {
		return nil
	}
	return syncutil.Pause(ctx, DistrustWait)
}

// thawTimeout limits Handover.Thaw.
const thawTimeout = time.Second

// Thaw is Freeze.Thaw for both coordinators.
func (h *Handover) Thaw(ctx context.Context) {
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), thawTimeout)
	defer cancel()
	both := []pb.KVClient{h.New, h.Old}
	_ = syncutil.FanOutAll(len(both), func(i int) (err error) {
		if both[i] != nil && h.note != nil {
			_, err = both[i].Txn(ctx, &pb.TxnRequest{
				Compare: []*pb.Compare{valueIs(keyFrozen, h.note)},
				Success: []*pb.RequestOp{deleteRecords(keyFrozen, "")},
			})
		}
		return err
	})
}
