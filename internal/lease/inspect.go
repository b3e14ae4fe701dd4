package lease

import (
	"bytes"
	"context"
	"errors"
	"slices"
	"sync"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"golang.org/x/sync/errgroup"

	"github.com/metaetcd/metaetcd/internal/etcd/request"
	"github.com/metaetcd/metaetcd/internal/etcd/wire"
	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/keyspace"
)

// Query asks whether all keys of some leases lie within some ranges, such as
// those that a user may write.
type Query struct {
	Leases []int64 // sorted, and not empty
	Within []keyspace.Range
}

// Finding is the result of a Query.
type Finding struct {
	// Key is nil if the leases have no keys. Unless it is Outside, it may have
	// been deleted.
	Key     []byte
	Outside bool // Key is attached, and lies outside the ranges
}

// KeyReader reads the keys of the meta cluster; see package read.
type KeyReader interface {
	Range(ctx context.Context, req *pb.RangeRequest) (*pb.RangeResponse, error)
	WaitAllClosed(ctx context.Context) error
}

// Inspect returns a finding for each query. They cover every write that was
// acknowledged before the call. Many queries share one request to each member.
//
// Inspect does not wait for a member that is known to be unavailable. With an
// error, it still returns the findings, and those that are Outside are final.
func (l *Lessor) Inspect(ctx context.Context, keys KeyReader, queries []Query) ([]Finding, error) {
	ctx, cancel := l.stopper.WithContext(ctx)
	defer cancel()
	in := &inspection{
		l: l, keys: keys, queries: queries, stop: cancel, findings: make([]Finding, len(queries)), open: len(queries),
	}
	err := l.inEpoch(ctx, func(int64, []*pb.Compare) error {
		return l.forAvailable(ctx, nil, func(ctx context.Context, member int) error {
			return inParts(ctx, len(queries), l.cfg.MaxTxnOps-1, func(ctx context.Context, from, to int) error {
				return in.scan(ctx, member, from, to)
			})
		})
	})
	if in.open == 0 {
		err = nil
	}
	return in.findings, err
}

// maxConcurrentParts limits the requests that inParts has in flight.
const maxConcurrentParts = 32

// inParts splits n items into parts of a size, and calls f for them
// concurrently, so that a distant cluster costs few round trips.
func inParts(ctx context.Context, n, size int, f func(ctx context.Context, from, to int) error) error {
	g, ctx := errgroup.WithContext(ctx)
	g.SetLimit(maxConcurrentParts)
	for from := 0; from < n; from += size {
		g.Go(func() error { return f(ctx, from, min(from+size, n)) })
	}
	return g.Wait()
}

// inspection is one call of Inspect.
type inspection struct {
	l       *Lessor
	keys    KeyReader
	queries []Query
	stop    context.CancelFunc

	mu       sync.Mutex
	findings []Finding
	open     int // findings that are not Outside
}

// firstPageSize limits the entries that a shared request reads for one query.
const firstPageSize = 8

// scan inspects a member's entries for the queries in [from, to).
func (in *inspection) scan(ctx context.Context, member, from, to int) error {
	held, heldEnd := format.AllHeldRange()
	reads := []*pb.RequestOp{getOp(held, heldEnd)}
	for _, q := range in.queries[from:to] {
		key, end := q.entries()
		reads = append(reads, entryPage(key, end, firstPageSize))
	}
	pages, err := in.read(ctx, member, reads...)
	if err == nil && anyHeld(in.queries[from:to], pages[0].GetResponseRange().Kvs) {
		// A cross-member transaction is acknowledged before it attaches its keys.
		if err = in.keys.WaitAllClosed(ctx); err == nil {
			pages, err = in.read(ctx, member, reads...)
		}
	}
	for i := from; i < to && err == nil; i++ {
		err = in.follow(ctx, member, i, pages[1+i-from].GetResponseRange())
	}
	return err
}

func entryPage(key, end []byte, limit int64) *pb.RequestOp {
	return request.Range(&pb.RangeRequest{Key: key, RangeEnd: end, KeysOnly: true, Limit: limit})
}

// read returns errEpoch if the keys may have moved to other members.
func (in *inspection) read(ctx context.Context, member int, reads ...*pb.RequestOp) ([]*pb.ResponseOp, error) {
	resp, err := in.l.member(ctx, member, &pb.TxnRequest{Compare: []*pb.Compare{in.l.unfrozen()}, Success: reads})
	if err == nil && !resp.Succeeded {
		err = errEpoch
	}
	return resp.GetResponses(), err
}

// errFound ends the search of a query.
var errFound = errors.New("a key lies outside the ranges")

// follow inspects the entries of query i from their first page on.
func (in *inspection) follow(ctx context.Context, member, i int, page *pb.RangeResponse) error {
	q, limit := in.queries[i], int64(entryPageSize)
	for {
		if err := in.judge(ctx, i, page.Kvs); errors.Is(err, errFound) {
			return nil
		} else if err != nil || !page.More {
			return err
		}
		_, end := q.entries()
		next := q.after(page.Kvs[len(page.Kvs)-1].Key)
		if bytes.Compare(next, end) >= 0 {
			return nil
		}
		pages, err := in.read(ctx, member, entryPage(next, end, limit))
		for wire.TooLarge(err) && limit > 1 {
			limit /= 2
			pages, err = in.read(ctx, member, entryPage(next, end, limit))
		}
		if err != nil {
			return err
		}
		page = pages[0].GetResponseRange()
	}
}

// judge notes what some entries mean for query i.
func (in *inspection) judge(ctx context.Context, i int, entries []*mvccpb.KeyValue) error {
	q := in.queries[i]
	for _, e := range entries {
		id, key := format.LeaseOf(e.Key), format.AttachedTo(e.Key)
		if !q.has(id) {
			continue
		}
		if _, within := q.rangeOf(key); within {
			in.note(i, Finding{Key: key})
			continue
		}
		// An entry only names a candidate.
		resp, err := in.keys.Range(ctx, &pb.RangeRequest{Key: key})
		if err != nil {
			return err
		}
		if len(resp.Kvs) > 0 && resp.Kvs[0].Lease == id {
			in.note(i, Finding{Key: key, Outside: true})
			return errFound
		}
	}
	return nil
}

// note records a finding, and stops the inspection once all are final.
func (in *inspection) note(i int, f Finding) {
	in.mu.Lock()
	defer in.mu.Unlock()
	if in.findings[i].Outside {
		return
	}
	if in.findings[i] = f; !f.Outside {
		return
	}
	if in.open--; in.open == 0 {
		in.stop()
	}
}

func anyHeld(queries []Query, holds []*mvccpb.KeyValue) bool {
	return slices.ContainsFunc(holds, func(hold *mvccpb.KeyValue) bool {
		return slices.ContainsFunc(queries, func(q Query) bool { return q.has(format.LeaseOf(hold.Key)) })
	})
}

func (q Query) has(id int64) bool {
	_, found := slices.BinarySearch(q.Leases, id)
	return found
}

// entries returns a range that has the entries of the query's leases.
func (q Query) entries() (key, end []byte) {
	if len(q.Leases) == 1 {
		return format.AttachedRange(q.Leases[0])
	}
	return format.AllAttachedRange()
}

// rangeOf returns one of the query's ranges that contains a key.
func (q Query) rangeOf(key []byte) (keyspace.Range, bool) {
	for _, r := range q.Within {
		if r.Contains(key) {
			return r, true
		}
	}
	return keyspace.Range{}, false
}

// after returns where to go on after an entry. It skips the rest of the range
// that the entry's key is in, so a lease with many keys costs few reads.
func (q Query) after(entry []byte) []byte {
	id := format.LeaseOf(entry)
	switch r, within := q.rangeOf(format.AttachedTo(entry)); {
	case !q.has(id), within && r.Unbounded():
		_, end := format.AttachedRange(id)
		return end
	case within && !r.Single():
		return format.AttachedKey(id, r.End)
	}
	return append(bytes.Clone(entry), 0)
}
