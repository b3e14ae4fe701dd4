package bulk

import (
	"context"
	"errors"
	"slices"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"golang.org/x/sync/errgroup"
	"google.golang.org/protobuf/proto"

	"github.com/metaetcd/metaetcd/internal/etcd/request"
	"github.com/metaetcd/metaetcd/internal/etcd/wire"
	"github.com/metaetcd/metaetcd/internal/syncutil"
)

const (
	// opsPerTxn leaves room for nested transactions within etcd's default --max-txn-ops, 128.
	opsPerTxn = 120
	// maxWrites limits the concurrent transactions of Apply.
	maxWrites = 8
)

// ErrRejected means that the guard record has been put again, or that another compare has failed.
var ErrRejected = errors.New("a request was rejected, because an earlier one has arrived late")

// Again repeats a write that was rejected, or whose member is unavailable.
var Again = syncutil.RetryPolicy{Retryable: func(err error) bool { return errors.Is(err, ErrRejected) || wire.IsTransient(err) }}

// Writer writes to a member. Each transaction compares the mod revision of a guard record.
// If one gets no response, the writer is unsettled: that transaction may still commit. It
// settles by putting the record again. A Writer is not safe for concurrent use.
type Writer struct {
	Etcd
	Guard string // the record's key
	// Renew puts the record again, and returns the revision at which it has. It must fail if
	// another run has taken over. It may be nil if the caller uses Adopt instead.
	Renew func(ctx context.Context) (int64, error)
	// Compares are added to every transaction.
	Compares []*pb.Compare

	revision int64 // of the record
	settled  bool
}

// Settled reports whether no earlier transaction can still commit.
func (w *Writer) Settled() bool { return w.settled }

// Revision returns the mod revision of the record when the writer was last settled.
func (w *Writer) Revision() int64 { return w.revision }

// Adopt makes the writer compare a mod revision that the caller has read, or 0 for no record.
func (w *Writer) Adopt(revision int64) { w.revision, w.settled = revision, true }

// Settle renews the record unless the writer is settled. Call it before reading what a
// transaction is to depend on.
func (w *Writer) Settle(ctx context.Context) error {
	if w.settled || w.Renew == nil {
		return nil
	}
	revision, err := w.Renew(ctx)
	if err == nil {
		w.Adopt(revision)
	}
	return err
}

// Send settles the writer, and sends a transaction once. Unless record is nil, that is put as
// the guard record too. If a compare fails, Send returns the response with ErrRejected.
func (w *Writer) Send(ctx context.Context, req *pb.TxnRequest, record []byte) (*pb.TxnResponse, error) {
	if err := w.Settle(ctx); err != nil {
		return nil, err
	}
	if record != nil {
		req.Success = append(slices.Clip(req.Success), request.Set(w.Guard, record))
	}
	resp, err := w.send(ctx, req)
	w.settled = err == nil || wire.TooLarge(err) // The latter was refused, because no response here is large.
	if err == nil && record != nil {
		w.revision = resp.Header.GetRevision()
	}
	return resp, err
}

func (w *Writer) send(ctx context.Context, req *pb.TxnRequest) (*pb.TxnResponse, error) {
	req.Compare = slices.Concat(w.Compares, []*pb.Compare{request.ModIs([]byte(w.Guard), w.revision)}, req.Compare)
	awaitPadding := w.pad(ctx, proto.Size(req))
	defer awaitPadding()
	resp, err := w.KV.Txn(ctx, req)
	if err == nil && !resp.Succeeded {
		return resp, ErrRejected
	}
	return resp, wire.WithMember(w.Name, err)
}

// Apply applies idempotent operations on distinct keys, in any order and in as many
// transactions as they need. It retries until ctx ends.
func (w *Writer) Apply(ctx context.Context, ops []*pb.RequestOp) error {
	pending := slices.Collect(slices.Chunk(ops, opsPerTxn))
	return Again.Do(ctx, func(ctx context.Context) error {
		if err := w.Settle(ctx); err != nil {
			return err
		}
		g, ctx := errgroup.WithContext(ctx)
		g.SetLimit(maxWrites)
		for i := range pending {
			g.Go(func() error {
				return wire.Halve(pending[i], func(part []*pb.RequestOp) error {
					ctx, cancel := context.WithTimeout(ctx, RequestTimeout)
					defer cancel()
					_, err := w.send(ctx, &pb.TxnRequest{Success: part})
					if err == nil {
						pending[i] = pending[i][len(part):]
					}
					return err
				})
			})
		}
		err := g.Wait()
		w.settled = err == nil
		return err
	})
}
