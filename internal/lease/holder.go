package lease

import (
	"context"
	"crypto/sha256"
	"encoding/binary"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/metaetcd/metaetcd/internal/clock"
	"github.com/metaetcd/metaetcd/internal/etcd/request"
	"github.com/metaetcd/metaetcd/internal/format"
)

// Holder is what the servers have recorded about a user's right to a lease.
// The record is attached to the lease's timer on the coordinator. So it ends
// with the lease, needs no member, and is lost if the coordinator is wiped.
type Holder struct {
	Lease int64
	User  string
	Grant int64  // 0 if the lease does not exist
	Value []byte // empty if there is no record; the library does not interpret it
}

const holderPrefix = clock.Prefix + "holder/"

func (h Holder) key() []byte {
	user := sha256.Sum256([]byte(h.User)) // a name may have any length
	return append(binary.BigEndian.AppendUint64([]byte(holderPrefix), uint64(h.Lease)), user[:16]...)
}

// ReadHolders sets the Grant and the Value of each holder.
func (l *Lessor) ReadHolders(ctx context.Context, holders []Holder) error {
	return l.inEpoch(ctx, func(epoch int64, guard []*pb.Compare) error {
		err := inParts(ctx, len(holders), l.cfg.CoordinatorOps/2, func(ctx context.Context, from, to int) error {
			return l.readHolders(ctx, guard, holders[from:to])
		})
		if err != nil {
			return err
		}
		var missing []grant
		for _, h := range holders {
			missing = append(missing, l.cache.grantsBesides(grant{h.Lease, h.Grant})...)
		}
		return l.checkMissing(ctx, epoch, guard, missing)
	})
}

func (l *Lessor) readHolders(ctx context.Context, guard []*pb.Compare, holders []Holder) error {
	req := &pb.TxnRequest{Compare: guard}
	for _, h := range holders {
		req.Success = append(req.Success, getOp(sentinelKey(h.Lease), nil), getOp(h.key(), nil))
	}
	resp, err := l.coordinator(ctx, req)
	if err != nil {
		return err
	}
	if !resp.Succeeded {
		return errEpoch
	}
	for i := range holders {
		rec, _, err := parseRecord(resp.Responses[2*i].GetResponseRange())
		if err != nil {
			return err
		}
		holders[i].Grant, holders[i].Value = rec.Grant, nil
		for _, kv := range resp.Responses[2*i+1].GetResponseRange().GetKvs() {
			if kv.Lease == rec.Grant { // the timer of an imported lease may outlive it
				holders[i].Value = kv.Value
			}
		}
	}
	return nil
}

// WriteHolder stores a holder's record, or deletes it if the Value is empty.
// It does nothing if the grant has ended, and fails if its timer has yet to start.
func (l *Lessor) WriteHolder(ctx context.Context, h Holder) error {
	write := putOp(h.key(), h.Value, h.Grant)
	if len(h.Value) == 0 {
		write = deleteOp(h.key())
	}
	sentinel := sentinelKey(h.Lease) // its value begins with the grant
	_, err := l.sendBatched(ctx, l.serving.coordinator, &pb.TxnRequest{
		Compare: []*pb.Compare{
			request.ValueAbove(sentinel, format.Number(h.Grant)),
			request.ValueBelow(sentinel, format.Number(h.Grant+1)),
		},
		Success: []*pb.RequestOp{write},
	})
	return err
}
