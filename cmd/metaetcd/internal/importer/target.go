package importer

import (
	"context"
	"errors"
	"fmt"
	"iter"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"golang.org/x/sync/errgroup"

	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/snapshot"
	"github.com/metaetcd/metaetcd/internal/cluster/request"
	"github.com/metaetcd/metaetcd/internal/cluster/topology"
	"github.com/metaetcd/metaetcd/internal/cluster/wire"
	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/keyspace"
	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// Claim is one run's exclusive right to fill some members, which it has taken
// with their `import` records. Members are indexed as in the ring. The methods
// are those of topology.Import.
type Claim interface {
	KV(member int) pb.KVClient
	Guard(member int) []*pb.Compare
	Renew(member int) *pb.TxnRequest
}

// importClaim is the Claim of an import, whose members all have the same record.
type importClaim struct{ *topology.Import }

func (c importClaim) Guard(int) []*pb.Compare  { return c.Import.Guard() }
func (c importClaim) Renew(int) *pb.TxnRequest { return c.Import.Renew() }

// target writes to the members being filled. It puts a key only where the key
// is absent, so the member's own version of each key is 1.
type target struct {
	claim   Claim
	ring    *keyspace.Ring
	names   []string      // of the ring's members
	members []pb.KVClient // nil for a member that is not being filled
	readers []clientv3.KV // the same, but they wait for a member that restarts
	// mod revision of each member's `import` record, which guards all writes; 0
	// means that it must be put again first
	renewed []int64
}

// newTarget returns a target for the members that clients has, by name.
func newTarget(claim Claim, ring *keyspace.Ring, clients map[string]*clientv3.Client) *target {
	t := &target{claim: claim, ring: ring, names: ring.Names()}
	n := len(t.names)
	t.members, t.readers, t.renewed = make([]pb.KVClient, n), make([]clientv3.KV, n), make([]int64, n)
	for i, name := range t.names {
		if client := clients[name]; client != nil {
			t.members[i], t.readers[i] = claim.KV(i), clientv3.NewKVFromKVClient(claim.KV(i), client)
		}
	}
	return t
}

// change is a pending put or delete of a key.
type change struct {
	key    []byte
	now    *mvccpb.KeyValue // the source's pair, or nil to delete
	exists bool             // the member may have the key
	lease  int64            // the key's current lease on the member
}

const (
	batchOps   = 120 // etcd's default for --max-txn-ops is 128
	batchBytes = 1 << 20
)

// cost returns the space that c takes in a batch.
func (c *change) cost() (ops, bytes int) {
	ops, bytes = 1, 3*len(c.key)+len(c.now.GetValue())
	if c.lease != 0 || c.now.GetLease() != 0 {
		ops++
	}
	return ops, bytes
}

// batch holds changes to distinct keys of one member that are sent together.
type batch struct {
	changes    []change
	ops, bytes int
}

// apply sends each change to its member, in order. A key must not occur twice
// within a few thousand changes.
func (t *target) apply(ctx context.Context, changes iter.Seq2[change, error]) error {
	g, gctx := errgroup.WithContext(ctx)
	queues, pending := make([]chan batch, len(t.members)), make([]batch, len(t.members))
	for i := range queues {
		queues[i] = make(chan batch, 1)
		g.Go(func() error {
			for b := range queues[i] {
				if err := t.write(gctx, i, b.changes, false); err != nil {
					return err
				}
			}
			return nil
		})
	}
	send := func(i int) {
		select {
		case queues[i] <- pending[i]:
		case <-gctx.Done():
		}
		pending[i] = batch{}
	}
	var failed error
	for c, err := range changes {
		failed = err
		if err != nil || gctx.Err() != nil {
			break
		}
		i := t.ring.MemberOf(c.key)
		ops, bytes := c.cost()
		if p := &pending[i]; p.ops+ops > batchOps || p.bytes+bytes > batchBytes && p.ops > 0 {
			send(i)
		}
		p := &pending[i]
		p.changes, p.ops, p.bytes = append(p.changes, c), p.ops+ops, p.bytes+bytes
	}
	for i, queue := range queues {
		if len(pending[i].changes) > 0 {
			send(i)
		}
		close(queue)
	}
	if err := g.Wait(); err != nil {
		return err
	}
	return failed
}

// errRejected means that a key exists unexpectedly, or that the `import` record
// was put again.
var errRejected = errors.New("an earlier request has arrived late")

// send runs a transaction on a member if the conditions hold. After a failure,
// the next call first puts the `import` record again. Earlier requests compare
// its old revision, so the member rejects them however late they arrive.
func (t *target) send(ctx context.Context, member int, ops []*pb.RequestOp, conditions ...*pb.Compare) error {
	if t.renewed[member] == 0 {
		resp, err := t.members[member].Txn(ctx, t.claim.Renew(member))
		if err != nil {
			return err
		}
		if !resp.Succeeded {
			return topology.ErrTakenOver
		}
		t.renewed[member] = resp.Header.Revision
	}
	guard := append(t.claim.Guard(member), request.ModIs([]byte(format.KeyImport), t.renewed[member]))
	resp, err := t.members[member].Txn(ctx, &pb.TxnRequest{Compare: append(guard, conditions...), Success: ops})
	if err == nil && !resp.Succeeded {
		err = errRejected
	}
	if err != nil {
		t.renewed[member] = 0
	}
	return err
}

// write retries a batch until the member acknowledges it. again means that some
// of the changes may already be applied.
func (t *target) write(ctx context.Context, member int, changes []change, again bool) error {
	var last error
	for retry := (syncutil.Backoff{}); ; again = true {
		err := t.try(ctx, member, changes, again)
		switch name := t.names[member]; {
		case err == nil, errors.Is(err, topology.ErrTakenOver):
			return err
		case exceedsLimits(err) && len(changes) > 1:
			half := len(changes) / 2
			if err := t.write(ctx, member, changes[:half], true); err != nil {
				return err
			}
			return t.write(ctx, member, changes[half:], true)
		case tooLarge(err):
			return t.tooLargeError(member, changes[0])
		case errors.Is(err, rpctypes.ErrGRPCNoSpace):
			return t.fullError(member)
		case !errors.Is(err, errRejected) && !wire.IsTransient(err):
			return fmt.Errorf("member %s: %w", name, err)
		}
		last = syncutil.LastError(ctx, last, err)
		if !retry.Wait(ctx) {
			return fmt.Errorf("member %s: %w (last error: %w)", t.names[member], ctx.Err(), last)
		}
	}
}

// try deletes the keys that may exist, and then puts the new values. Each put
// requires its key to be absent, so none applies twice.
func (t *target) try(ctx context.Context, member int, changes []change, again bool) error {
	var remove, puts []*pb.RequestOp
	var absent []*pb.Compare
	for _, c := range changes {
		if again || c.exists {
			remove = append(remove, request.Delete(&pb.DeleteRangeRequest{Key: c.key}))
			if c.lease != 0 {
				remove = append(remove, request.Delete(&pb.DeleteRangeRequest{Key: format.AttachedKey(c.lease, c.key)}))
			}
		}
		if c.now != nil {
			absent, puts = append(absent, request.Absent(c.key, nil)), append(puts, putsOf(c.now)...)
		}
	}
	if len(remove) > 0 {
		if err := t.send(ctx, member, remove); err != nil {
			return err
		}
	}
	if len(puts) > 0 {
		return t.send(ctx, member, puts, absent...)
	}
	return nil
}

// putsOf returns the operations that store a pair of the source.
func putsOf(kv *mvccpb.KeyValue) []*pb.RequestOp {
	h := format.Header{Stamp: kv.ModRevision, Create: kv.CreateRevision, VersionBase: kv.Version - 1, Lease: kv.Lease}
	puts := []*pb.RequestOp{request.Put(&pb.PutRequest{Key: kv.Key, Value: h.Value(kv.Value)})}
	if kv.Lease != 0 {
		puts = append(puts, request.Put(&pb.PutRequest{Key: format.AttachedKey(kv.Lease, kv.Key)}))
	}
	return puts
}

// pairs yields a member's key-value pairs as users see them.
func (t *target) pairs(ctx context.Context, member int) iter.Seq2[*mvccpb.KeyValue, error] {
	return func(yield func(*mvccpb.KeyValue, error) bool) {
		for kv, err := range snapshot.Pairs(ctx, t.readers[member], 0) {
			if err == nil {
				err = format.ToUser(kv)
			}
			if err != nil {
				err = fmt.Errorf("member %s: %w", t.names[member], err)
			}
			if !yield(kv, err) {
				return
			}
		}
	}
}

// all yields the pairs of each member in turn.
func (t *target) all(ctx context.Context) iter.Seq2[*mvccpb.KeyValue, error] {
	return func(yield func(*mvccpb.KeyValue, error) bool) {
		for i, m := range t.members {
			if m == nil {
				continue
			}
			for kv, err := range t.pairs(ctx, i) {
				if !yield(kv, err) {
					return
				}
			}
		}
	}
}

// attached returns the leases that keys are attached to.
func (t *target) attached(ctx context.Context) (map[int64]bool, error) {
	ids := map[int64]bool{}
	from, end := format.AllAttachedRange()
	for i, m := range t.members {
		read := func(r *pb.RangeRequest) (*pb.RangeResponse, error) { return m.Range(ctx, r) }
		for page, err := range request.Pages(&pb.RangeRequest{Key: from, RangeEnd: end, KeysOnly: true, Limit: 10_000}, read) {
			if err != nil {
				return nil, fmt.Errorf("member %s: %w", t.names[i], err)
			}
			for _, kv := range page.Kvs {
				ids[format.LeaseOf(kv.Key)] = true
			}
		}
	}
	return ids, nil
}
