package check

import (
	"context"
	"errors"
	"fmt"
	"slices"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/metaetcd/metaetcd/internal/etcd/request"
	"github.com/metaetcd/metaetcd/internal/format"
)

// keyScan is the result of scanning a member's keys.
type keyScan struct {
	name   string
	keys   int64 // without strays
	strays int64

	bare      sample // keys whose values have no header
	misplaced sample // keys that belong on other members, and are no strays
	high      sample // keys above the member's highest stamp
	entries   sample // leased keys without an attachment entry
	orphaned  sample // keys whose lease has no record
	dangling  sample // attachment entries whose lease has no record
}

// sample counts items and keeps the names of the first few.
type sample struct {
	names []string
	n     int
}

func (l *sample) add(format string, name any) {
	if l.n++; l.n <= 3 {
		l.names = append(l.names, fmt.Sprintf(format, name))
	}
}

func (l *sample) String() string {
	s := summarize("", l.names)
	if more := l.n - len(l.names); more > 0 {
		s += fmt.Sprintf(" and %d more", more)
	}
	return s
}

const (
	pageSize      = 500
	lookupsPerTxn = 20 // the lowest --max-txn-ops that a member may have
)

// readKeys checks all user keys, and then all lease attachment entries.
func (m *member) readKeys(ctx context.Context, read func(int)) (keyScan, error) {
	p := keyScan{name: m.name}
	from, end := []byte(format.FirstUserKey), []byte{0}
	err := m.eachPage(ctx, from, end, false, func(kvs []*mvccpb.KeyValue, clock format.ClockRecord, rev int64) error {
		if read != nil {
			read(len(kvs))
		}
		before := p
		err := m.keys(ctx, &p, kvs, clock, rev)
		if err != nil {
			p = before // the page may be read again
		}
		return err
	})
	if err != nil {
		return p, err
	}
	from, end = format.AllAttachedRange()
	var last int64
	return p, m.eachPage(ctx, from, end, true, func(kvs []*mvccpb.KeyValue, _ format.ClockRecord, rev int64) error {
		var ids []int64
		var records [][]byte
		for _, kv := range kvs { // sorted by lease
			if id := format.LeaseOf(kv.Key); id != last && !m.isStray(format.AttachedTo(kv.Key)) {
				last, ids, records = id, append(ids, id), append(records, format.LeaseKey(id))
			}
		}
		return m.absent(ctx, records, rev, func(i int) { p.dangling.add("%x", ids[i]) })
	})
}

// eachPage calls f with each page of a range and the member's clock at the same
// revision.
func (m *member) eachPage(
	ctx context.Context, from, end []byte, keysOnly bool, f func(kvs []*mvccpb.KeyValue, clock format.ClockRecord, rev int64) error,
) error {
	var clock format.ClockRecord
	var rev int64
	read := func(r *pb.RangeRequest) (*pb.RangeResponse, error) {
		resp, err := m.kv.Txn(ctx, &pb.TxnRequest{Success: []*pb.RequestOp{
			request.Range(r), request.Range(&pb.RangeRequest{Key: []byte(format.KeyClock)}),
		}})
		if err != nil {
			return nil, err
		}
		clock, rev = format.ClockRecord{}, resp.Header.Revision
		for _, kv := range resp.Responses[1].GetResponseRange().Kvs {
			clock, _ = format.ParseClock(kv.Value) // readRecords reports a malformed clock
		}
		return resp.Responses[0].GetResponseRange(), nil
	}
	for page, err := range request.Pages(&pb.RangeRequest{Key: from, RangeEnd: end, Limit: pageSize, KeysOnly: keysOnly}, read) {
		if err != nil {
			return err
		}
		switch err := f(page.Kvs, clock, rev); {
		case errors.Is(err, rpctypes.ErrGRPCCompacted): // continue at a later revision
			return m.eachPage(ctx, page.Kvs[0].Key, end, keysOnly, f)
		case err != nil:
			return err
		}
	}
	return nil
}

// keys checks a page of user keys. A leased key must have its attachment entry
// and the lease record at the same revision. A stray need not: it may be outdated,
// and its lease may have ended.
func (m *member) keys(
	ctx context.Context, p *keyScan, kvs []*mvccpb.KeyValue, clock format.ClockRecord, rev int64,
) error {
	var leased, entries, records [][]byte
	for _, kv := range kvs {
		h, _, err := format.ParseHeader(kv.Value)
		if err == nil && m.isStray(kv.Key) {
			p.strays++
			continue
		}
		p.keys++
		switch owner, _ := m.owners.Of(kv.Key); {
		case err != nil:
			p.bare.add("%q", kv.Key)
			continue
		case owner != m.name:
			p.misplaced.add("%q", kv.Key)
		case h.Stamp > max(clock.Highest, m.floor, m.first):
			p.high.add("%q", kv.Key)
		}
		if h.Lease != 0 {
			leased = append(leased, kv.Key)
			entries, records = append(entries,
				format.AttachedKey(h.Lease, kv.Key)), append(records, format.LeaseKey(h.Lease))
		}
	}
	if err := m.absent(ctx, entries, rev, func(i int) { p.entries.add("%q", leased[i]) }); err != nil {
		return err
	}
	return m.absent(ctx, records, rev, func(i int) { p.orphaned.add("%q", leased[i]) })
}

// isStray reports whether the member owns a key only in the other layout of a move.
func (m *member) isStray(key []byte) bool {
	owner, other := m.owners.Of(key)
	return owner != m.name && other == m.name
}

// absent calls f for each key that the member did not have at rev.
func (m *member) absent(ctx context.Context, keys [][]byte, rev int64, f func(i int)) error {
	at := 0
	for some := range slices.Chunk(keys, lookupsPerTxn) {
		req := &pb.TxnRequest{}
		for _, k := range some {
			req.Success = append(req.Success, request.Range(&pb.RangeRequest{Key: k, Revision: rev, CountOnly: true}))
		}
		resp, err := m.kv.Txn(ctx, req)
		if err != nil {
			return err
		}
		for i, r := range resp.Responses {
			if r.GetResponseRange().Count == 0 {
				f(at + i)
			}
		}
		at += len(some)
	}
	return nil
}

func (p *keyScan) findings() (found []Finding) {
	for _, x := range []struct {
		all        *sample
		what, todo string
	}{
		{&p.bare, "has keys that metaetcd did not write:", foreign},
		{&p.misplaced, "has keys that belong on other members:", foreign},
		{&p.high, "has keys above every revision that it has seen:", restore},
		{&p.entries, "has leased keys without an attachment entry:", "put or delete them"},
		{&p.orphaned, "has keys attached to unknown leases:", "put them with a live lease or without one, or delete them"},
		{&p.dangling, "has attachment entries of unknown leases:", "grant leases with these IDs and revoke them to remove the entries"},
	} {
		if x.all.n > 0 {
			found = append(found, Finding{p.name, x.what + x.all.String(), x.todo})
		}
	}
	return found
}
