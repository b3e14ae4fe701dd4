package lease

import (
	"context"
	"math/rand/v2"
	"slices"
	"sync/atomic"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.uber.org/zap"

	"github.com/metaetcd/metaetcd/internal/etcd/request"
	"github.com/metaetcd/metaetcd/internal/etcd/wire"
	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/kv/translate"
	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// records reads all lease records of a member.
func (l *Lessor) records(ctx context.Context, member int) ([]*mvccpb.KeyValue, error) {
	key, end := format.LeaseRange()
	resp, err := l.member(ctx, member, &pb.TxnRequest{Success: []*pb.RequestOp{getOp(key, end)}})
	if err != nil {
		return nil, err
	}
	return resp.Responses[0].GetResponseRange().Kvs, nil
}

// loadSpread is the time for each record over which the loads in the background
// are spread. All processes start theirs at once, when writes have just resumed.
const loadSpread = 100 * time.Microsecond

// Load fills the cache with all records of a member, at a revision no older
// than any earlier read. The member's stream supplies later changes. A Lessor
// with a predecessor returns at once, and relies on that one's records meanwhile.
func (l *Lessor) Load(ctx context.Context, member int) error {
	if !l.succeeds {
		return l.load(ctx, member)
	}
	wait := rand.N(time.Duration(1+l.cache.beginLoad(member)) * loadSpread)
	l.stopper.Spawn(func() { //nolint:contextcheck // the load outlives the call
		ctx := l.stopper.Context()
		for outage := new(syncutil.Outage); syncutil.Pause(ctx, wait) == nil; wait = reapRetryDelay {
			err := l.load(ctx, member)
			if err == nil {
				return
			}
			if !l.retired() && outage.Begin() {
				l.cfg.Logger.Warn("failed to read a member's leases; retrying", zap.Error(err))
			}
		}
	})
	return nil
}

func (l *Lessor) load(ctx context.Context, member int) error {
	key, end := format.LeaseRange()
	resp, err := l.member(ctx, member, &pb.TxnRequest{Success: []*pb.RequestOp{getOp(key, end)}})
	if err != nil {
		return err
	}
	return l.cache.Load(member, resp.Header.Revision, resp.Responses[0].GetResponseRange().Kvs)
}

// readRecord reads a lease's record from a member and updates the cache. It
// returns errEpoch if the guard fails.
func (l *Lessor) readRecord(
	ctx context.Context, q queues, member int, id int64, guard ...*pb.Compare,
) (rec format.LeaseRecord, exists bool, err error) {
	resp, err := l.sendBatched(ctx, q.reads[member],
		&pb.TxnRequest{Compare: guard, Success: []*pb.RequestOp{getOp(format.LeaseKey(id), nil)}})
	if err != nil {
		return rec, false, err
	}
	if !resp.Succeeded {
		return rec, false, errEpoch
	}
	read := resp.Responses[0].GetResponseRange()
	if rec, exists, err = parseRecord(read); err != nil {
		return rec, false, err
	}
	e := entry{rec: rec, rev: resp.Header.Revision}
	if exists {
		e.mod = read.Kvs[0].ModRevision
	}
	l.cache.learn(member, id, e, exists)
	return rec, exists, nil
}

// parseRecord parses the result of reading a lease's record. A record that a
// failed write has read must not be cached: a later transaction of the same
// batch may have changed it at the same revision.
func parseRecord(r *pb.RangeResponse) (rec format.LeaseRecord, exists bool, err error) {
	if len(r.GetKvs()) != 1 {
		return rec, false, nil
	}
	rec, err = format.ParseLease(r.Kvs[0].Value)
	return rec, err == nil, err
}

// readRecords reads a lease's record from every member. An element is nil if
// the member has no record of grant g (of any grant, if g is 0). It is also nil
// if the member is unavailable and not in needed; the error is then
// wire.ErrUnavailable.
//
// It returns errEpoch if a member has left the epoch. A rebuild may then have restored
// the lease, so a record that was missing on another member may be back.
func (l *Lessor) readRecords(ctx context.Context, q queues, epoch, id, g int64, needed []int) ([]*format.LeaseRecord, error) {
	recs := make([]*format.LeaseRecord, len(l.cfg.Members))
	err := l.forAvailable(ctx, needed, func(ctx context.Context, i int) error {
		rec, exists, err := l.readRecord(ctx, q, i, id, request.EpochBelow(epoch+1))
		if exists && (g == 0 || rec.Grant == g) {
			recs[i] = &rec
		}
		return err
	})
	return recs, err
}

// removeRecords removes the dead records that markDead has found. It returns errMoved
// if an entry of the lease remains.
func (l *Lessor) removeRecords(ctx context.Context, id int64, marks []mark, dead format.LeaseRecord) error {
	key := format.LeaseKey(id)
	entries, entriesEnd := format.AttachedRange(id)
	guard, remove := []*pb.Compare{request.ValueIs(key, dead.Encode()), l.unfrozen()}, []*pb.RequestOp{deleteOp(key)}
	if l.moving() {
		// The entries of strays go with the record. They are needed for as long
		// as their keys are attached on any member.
		if err := l.checkDetached(ctx, id); err != nil {
			return err
		}
		remove = append(remove, request.Delete(&pb.DeleteRangeRequest{Key: entries, RangeEnd: entriesEnd}))
	} else {
		guard = append(guard, request.Absent(entries, entriesEnd))
	}
	write, err := l.startWrite(ctx, l.removals, id, func(i int) *pb.TxnRequest {
		if !marks[i].dead {
			return nil
		}
		return &pb.TxnRequest{Compare: guard, Success: remove, Failure: []*pb.RequestOp{getOp(key, nil)}}
	})
	if err != nil {
		return err
	}
	var removed atomic.Bool
	err = l.forAvailable(ctx, nil, func(ctx context.Context, i int) error {
		if write.txns[i] == nil {
			return nil
		}
		resp, err := l.finishWrite(ctx, write, i)
		if err != nil {
			return err
		}
		if resp.Succeeded {
			removed.Store(true)
			l.cache.Learn(i, resp.Header.Revision, id, format.LeaseRecord{}, false)
			return nil
		}
		found, exists, err := parseRecord(resp.Responses[0].GetResponseRange())
		if err == nil && exists && found == dead {
			err = errMoved
		}
		return err
	})
	if err == nil && removed.Load() {
		l.cfg.OnReaped()
	}
	return err
}

// entryPageSize limits the entries that one request reads.
const entryPageSize = 5000

// attached reads a member's entries of a lease. It returns the keys that are
// still attached, and the stale entries of those that are not. If rec is set,
// the member must have been seen with that record; every request compares it,
// and attached returns errMoved if it has changed. A caller that has already read
// all entries passes them as known.
func (l *Lessor) attached(
	ctx context.Context, member int, id int64, rec *format.LeaseRecord, known *pb.RangeResponse,
) (keys []Attached, stale [][]byte, err error) {
	guard := []*pb.Compare{l.unfrozen()}
	if rec != nil {
		guard = append(guard, request.ValueIs(format.LeaseKey(id), rec.Encode()))
	}
	read := func(r *pb.RangeRequest) (*pb.RangeResponse, error) {
		if known != nil {
			return known, nil
		}
		txn := &pb.TxnRequest{Compare: guard, Success: []*pb.RequestOp{request.Range(r)}}
		resp, err := l.sendBatched(ctx, l.reaping.reads[member], txn)
		if err != nil {
			return nil, err
		}
		if !resp.Succeeded {
			return nil, errMoved
		}
		return resp.Responses[0].GetResponseRange(), nil
	}
	key, end := format.AttachedRange(id)
	entries := &pb.RangeRequest{Key: key, RangeEnd: end, KeysOnly: true, Limit: entryPageSize}
	for page, err := range request.Pages(entries, read) {
		if err != nil {
			return nil, nil, err
		}
		for kvs := range slices.Chunk(l.ownEntries(member, page.Kvs), l.cfg.MaxTxnOps-1) {
			if keys, stale, err = l.classify(ctx, member, id, guard, kvs, keys, stale); err != nil {
				return nil, nil, err
			}
		}
	}
	return keys, stale, nil
}

// maxValueReads limits the concurrent requests for values to one member. Values may
// be large, and many more leases than this may be reaped at once.
const maxValueReads = 64

// classify appends to keys or stale, depending on whether each entry's key is
// still attached to the lease. The lease id is in the value's header, so
// classify reads the values of keys that Config.Known does not know.
func (l *Lessor) classify(
	ctx context.Context, member int, id int64, guard []*pb.Compare, entries []*mvccpb.KeyValue, keys []Attached, stale [][]byte,
) ([]Attached, [][]byte, error) {
	put := func(entry, key []byte, rev, lease int64) {
		if lease == id {
			keys = append(keys, Attached{Key: key, Rev: rev})
		} else {
			stale = append(stale, entry)
		}
	}
	if l.cfg.Known != nil {
		heads, err := l.keysOf(ctx, member, guard, entries, true)
		if err != nil {
			return nil, nil, err
		}
		var unknown []*mvccpb.KeyValue
		for i, e := range entries {
			if kvs := heads[i].Kvs; len(kvs) == 0 {
				stale = append(stale, e.Key)
			} else if rev, lease, ok := l.cfg.Known(kvs[0]); ok {
				put(e.Key, kvs[0].Key, rev, lease)
			} else {
				unknown = append(unknown, e)
			}
		}
		entries = unknown
	}
	if len(entries) == 0 {
		return keys, stale, nil
	}
	if err := l.valueReads[member].Acquire(ctx, 1); err != nil {
		return nil, nil, err
	}
	defer l.valueReads[member].Release(1)
	found, err := l.keysOf(ctx, member, guard, entries, false)
	if err != nil {
		return nil, nil, err
	}
	for i, e := range entries {
		s, err := translate.StateOf(found[i])
		if err != nil {
			return nil, nil, err
		}
		put(e.Key, format.AttachedTo(e.Key), s.KV.GetModRevision(), s.KV.GetLease())
	}
	return keys, stale, nil
}

// keysOf reads the keys that the entries name. It returns errMoved if the guard
// fails.
func (l *Lessor) keysOf(
	ctx context.Context, member int, guard []*pb.Compare, entries []*mvccpb.KeyValue, keysOnly bool,
) ([]*pb.RangeResponse, error) {
	req := &pb.TxnRequest{Compare: guard}
	for _, e := range entries {
		req.Success = append(req.Success,
			request.Range(&pb.RangeRequest{Key: format.AttachedTo(e.Key), KeysOnly: keysOnly}))
	}
	var resp *pb.TxnResponse
	var err error
	if keysOnly && len(entries) == 1 { // as for a lock; a batched read has one range
		resp, err = l.sendBatched(ctx, l.reaping.reads[member], req)
	} else {
		resp, err = l.member(ctx, member, req)
	}
	if half := len(entries) / 2; wire.TooLarge(err) && half > 0 {
		found, err := l.keysOf(ctx, member, guard, entries[:half], keysOnly)
		if err != nil {
			return nil, err
		}
		rest, err := l.keysOf(ctx, member, guard, entries[half:], keysOnly)
		return append(found, rest...), err
	}
	if err != nil {
		return nil, err
	}
	if !resp.Succeeded {
		return nil, errMoved
	}
	found := make([]*pb.RangeResponse, len(entries))
	for i := range found {
		found[i] = resp.Responses[i].GetResponseRange()
	}
	return found, nil
}

// drop deletes the stale entries of a dead lease.
func (l *Lessor) drop(ctx context.Context, member int, id int64, dead format.LeaseRecord, entries [][]byte) error {
	for part := range slices.Chunk(entries, l.cfg.MaxTxnOps-1) {
		req := &pb.TxnRequest{
			Compare: []*pb.Compare{request.ValueIs(format.LeaseKey(id), dead.Encode())},
			Success: []*pb.RequestOp{translate.PutManifest()},
		}
		for _, e := range part {
			req.Success = append(req.Success, deleteOp(e))
		}
		resp, err := l.member(ctx, member, req)
		if err != nil {
			return err
		}
		if !resp.Succeeded {
			return errMoved
		}
	}
	return nil
}

// Entry records that a key was attached to a lease.
type Entry struct {
	Lease int64
	Key   []byte
}

// Drop deletes the given entries from a member if their keys are absent. They
// would otherwise stay until the lease ends.
func (l *Lessor) Drop(ctx context.Context, member int, entries []Entry) error {
	for part := range slices.Chunk(entries, max(l.cfg.MaxTxnOps/2-1, 1)) {
		req := &pb.TxnRequest{Success: []*pb.RequestOp{translate.PutManifest()}}
		for _, e := range part {
			req.Success = append(req.Success,
				ifHolds([]*pb.Compare{request.Absent(e.Key, nil)}, deleteOp(format.AttachedKey(e.Lease, e.Key)))...)
		}
		if _, err := l.member(ctx, member, req); err != nil {
			return err
		}
	}
	return nil
}
