package read

import (
	"context"
	"errors"
	"slices"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/metaetcd/metaetcd/internal/keyspace"
	"github.com/metaetcd/metaetcd/internal/kv/translate"
	"github.com/metaetcd/metaetcd/internal/log/feed"
)

// needs are the ranges that an answer is read from. It waits until they are closed, and for no other member than theirs: one that is away
// holds up what it holds itself.
type needs []need

type need struct {
	keys    keyspace.Range
	members []int
}

// needsOf are those of reads.
func (r *Reader) needsOf(ranges ...keyspace.Range) (ns needs) {
	for _, k := range ranges {
		if len(k.End) > 0 {
			var empty bool
			if k.Key, k.End, empty = translate.ClipReserved(k.Key, k.End); empty {
				continue
			}
		}
		ns = append(ns, need{k, r.cfg.Ring.MembersOf(k.Key, k.End)})
	}
	return ns
}

// MembersOf returns the members that may hold users' keys of a range, in etcd's convention.
func (r *Reader) MembersOf(key, end []byte) []int {
	for _, n := range r.needsOf(keyspace.RangeOf(key, end)) {
		return n.members
	}
	return nil
}

// everything needs all members.
func (r *Reader) everything() needs { return r.needsOf(keyspace.From([]byte{0})) }

// needsOfPlan are those of a transaction, whatever branch runs.
func (r *Reader) needsOfPlan(plan *translate.Plan) needs {
	var ranges []keyspace.Range
	for _, k := range plan.Keys {
		ranges = append(ranges, keyspace.Range{Key: k})
	}
	for _, span := range slices.Concat(plan.Compared, plan.Deleted) {
		ranges = append(ranges, keyspace.RangeOf(span.Key, span.End))
	}
	return r.needsOf(append(ranges, rangesIn(plan.Req)...)...)
}

// rangesIn are the ranges that a transaction reads, whatever branches run.
func rangesIn(txn *pb.TxnRequest) (ranges []keyspace.Range) {
	for _, op := range slices.Concat(txn.Success, txn.Failure) {
		if read := op.GetRequestRange(); read != nil {
			ranges = append(ranges, keyspace.RangeOf(read.Key, read.RangeEnd))
		}
		if nested := op.GetRequestTxn(); nested != nil {
			ranges = append(ranges, rangesIn(nested)...)
		}
	}
	return ranges
}

// needsOfRun are those of what a transaction answers that has run.
func (r *Reader) needsOfRun(run *translate.Run) needs {
	var ranges []keyspace.Range
	for _, s := range run.Steps {
		switch {
		case s.Range != nil:
			ranges = append(ranges, keyspace.RangeOf(s.Range.Key, s.Range.RangeEnd))
		case s.Put != nil:
			ranges = append(ranges, keyspace.Range{Key: s.Put.Key})
		default:
			ranges = append(ranges, keyspace.RangeOf(s.Delete.Key, s.Delete.RangeEnd))
		}
	}
	return r.needsOf(ranges...)
}

// closed is up to where all of it is closed.
func (ns needs) closed(f *feed.Feed) int64 {
	rev := int64(0)
	for i, n := range ns {
		if at := f.Log.ClosedFor(n.members, n.keys.Key, n.keys.End); i == 0 || at < rev {
			rev = at
		}
	}
	return max(rev, f.Log.Closed())
}

// wait waits until all of it is closed at a revision that was handed out in an epoch, or before it.
func (ns needs) wait(ctx context.Context, f *feed.Feed, rev, epoch int64) error {
	if ns.closed(f) >= rev {
		return nil
	}
	f.Fencer.Await(epoch, rev)
	for _, n := range ns {
		if err := f.Log.WaitClosedFor(ctx, n.members, n.keys.Key, n.keys.End, rev); err != nil {
			return err
		}
	}
	return nil
}

// await waits until what is needed is closed at a reading of the clock in an epoch. Where nothing is, some member must have seen the revision all the
// same before anybody is told of it: who does not hold the clock reads it off the members.
func (r *Reader) await(ctx context.Context, f *feed.Feed, ns needs, rev, epoch int64) error {
	if len(ns) > 0 || f.Log.Closed() >= rev {
		return ns.wait(ctx, f, rev, epoch)
	}
	f.Fencer.Await(epoch, rev)
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	some := make(chan error, len(r.cfg.Members))
	for i := range r.cfg.Members {
		go func() { some <- f.Log.WaitClosedFor(ctx, []int{i}, []byte{0}, nil, rev) }()
	}
	var err error
	for range r.cfg.Members {
		if err = <-some; err == nil {
			return nil
		}
	}
	return err
}

// unfinished reports whether a wait has only run out of time.
func unfinished(ctx context.Context, err error) bool {
	return ctx.Err() == nil && errors.Is(err, context.DeadlineExceeded)
}
