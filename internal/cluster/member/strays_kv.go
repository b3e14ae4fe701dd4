package member

import (
	"bytes"
	"context"
	"errors"
	"math/bits"
	"slices"

	lru "github.com/hashicorp/golang-lru/v2"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc"

	"github.com/metaetcd/metaetcd/internal/etcd/request"
	"github.com/metaetcd/metaetcd/internal/format"
)

const (
	// maxScanKeys limits the keys in one request that reads no values.
	maxScanKeys = 20_000
	// minRefill is the most keys that a request may add to a small page.
	minRefill = 1000
	// maxCensuses limits the paged lists whose census is remembered.
	maxCensuses = 32
)

// ownKV is a member's KV service without its strays. Kvs, More and Count are as
// if they did not exist. It supports neither sorting nor revision filters, which
// are never sent to members.
type ownKV struct {
	pb.KVClient
	strays   *Strays
	censuses *lru.Cache[censusID, *census]
}

func newOwnKV(kv pb.KVClient, strays *Strays) *ownKV {
	censuses, _ := lru.New[censusID, *census](maxCensuses) // fails only for a size below 1
	return &ownKV{kv, strays, censuses}
}

type withStraysKey struct{}

// WithStrays returns a context in which a member's Range does not hide strays. It
// then costs no more than etcd's.
func WithStrays(ctx context.Context) context.Context {
	return context.WithValue(ctx, withStraysKey{}, true)
}

// Txn implements pb.KVClient. It reads each range that may hold strays in full.
func (k *ownKV) Txn(ctx context.Context, req *pb.TxnRequest, opts ...grpc.CallOption) (*pb.TxnResponse, error) {
	if !k.readsStrays(req) {
		return k.KVClient.Txn(ctx, req, opts...)
	}
	resp, err := k.KVClient.Txn(ctx, k.widenTxn(req), opts...)
	if err == nil {
		k.narrowTxn(req, resp)
	}
	return resp, err
}

func (k *ownKV) affected(r *pb.RangeRequest) bool {
	return r != nil && k.strays.mayBeIn(r.Key, r.RangeEnd)
}

func (k *ownKV) readsStrays(t *pb.TxnRequest) bool {
	reads := func(op *pb.RequestOp) bool {
		return k.affected(op.GetRequestRange()) || k.readsStrays(op.GetRequestTxn())
	}
	return slices.ContainsFunc(t.GetSuccess(), reads) || slices.ContainsFunc(t.GetFailure(), reads)
}

// widenTxn returns a copy of t whose affected ranges return all their keys.
func (k *ownKV) widenTxn(t *pb.TxnRequest) *pb.TxnRequest {
	widen := func(ops []*pb.RequestOp) []*pb.RequestOp {
		ops = slices.Clone(ops)
		for i, op := range ops {
			if r := op.GetRequestRange(); k.affected(r) {
				ops[i] = request.Range(rangeFrom(r, r.Key, r.Revision, 0, r.KeysOnly || r.CountOnly))
			} else if nested := op.GetRequestTxn(); nested != nil {
				ops[i] = request.Txn(k.widenTxn(nested))
			}
		}
		return ops
	}
	return &pb.TxnRequest{Compare: t.Compare, Success: widen(t.Success), Failure: widen(t.Failure)}
}

// narrowTxn turns the response to widenTxn(t) into that to t.
func (k *ownKV) narrowTxn(t *pb.TxnRequest, resp *pb.TxnResponse) {
	ops := t.Failure
	if resp.Succeeded {
		ops = t.Success
	}
	for i, op := range ops {
		if r := op.GetRequestRange(); k.affected(r) {
			k.narrow(r, resp.Responses[i].GetResponseRange())
		} else if nested := op.GetRequestTxn(); nested != nil {
			k.narrowTxn(nested, resp.Responses[i].GetResponseTxn())
		}
	}
}

// narrow turns a response with all keys of a range into the response to r.
func (k *ownKV) narrow(r *pb.RangeRequest, resp *pb.RangeResponse) {
	resp.Kvs = k.strays.dropPairs(resp.Kvs)
	resp.Count = int64(len(resp.Kvs))
	switch {
	case r.CountOnly:
		resp.Kvs = nil
	case 0 < r.Limit && r.Limit < resp.Count:
		resp.Kvs, resp.More = resp.Kvs[:r.Limit], true
	}
}

// rangeFrom returns a request for the rest of r's range.
func rangeFrom(r *pb.RangeRequest, key []byte, rev, limit int64, keysOnly bool) *pb.RangeRequest {
	return &pb.RangeRequest{
		Key:          key,
		RangeEnd:     r.RangeEnd,
		Revision:     rev,
		Limit:        limit,
		KeysOnly:     keysOnly,
		Serializable: r.Serializable,
	}
}

// Range implements pb.KVClient.
func (k *ownKV) Range(ctx context.Context, r *pb.RangeRequest, opts ...grpc.CallOption) (*pb.RangeResponse, error) {
	if !k.affected(r) || ctx.Value(withStraysKey{}) != nil {
		return k.KVClient.Range(ctx, r, opts...)
	}
	if r.Limit <= 0 && !r.CountOnly {
		resp, err := k.KVClient.Range(ctx, r, opts...)
		if err == nil {
			k.narrow(r, resp)
		}
		return resp, err
	}
	// Every write of the member's own keys puts the manifest, and no copy or
	// purge does. So all revisions with one manifest can share a census.
	manifest, err := k.KVClient.Range(ctx, &pb.RangeRequest{
		Key:          []byte(format.KeyManifest),
		Revision:     r.Revision,
		KeysOnly:     true,
		Serializable: r.Serializable,
	}, opts...)
	if err != nil {
		return nil, err
	}
	id := censusID{end: string(r.RangeEnd)}
	for _, kv := range manifest.Kvs {
		id.written = kv.ModRevision
	}
	if c, ok := k.censuses.Get(id); ok && bytes.Compare(c.key, r.Key) <= 0 {
		if resp, err := k.page(ctx, r, c, opts); !errors.Is(err, rpctypes.ErrGRPCCompacted) {
			return resp, err
		}
	}
	c := &census{key: bytes.Clone(r.Key), rev: r.Revision}
	if c.rev <= 0 {
		c.rev = manifest.Header.GetRevision()
	}
	if err := k.takeCensus(ctx, r, c, opts); err != nil {
		return nil, err
	}
	k.censuses.Add(id, c)
	return k.page(ctx, r, c, opts)
}

// censusID identifies a list: all its pages have the same end.
type censusID struct {
	written int64 // the last member revision that wrote an own key
	end     string
}

// census has one bit for each stored key of a range at one member revision,
// which is set for the member's own. It lets a page count the rest of the range
// without reading it again. It is immutable once taken.
type census struct {
	key  []byte // where the range begins
	rev  int64
	own  []uint64
	keys int64
}

func (k *ownKV) takeCensus(ctx context.Context, r *pb.RangeRequest, c *census, opts []grpc.CallOption) error {
	read := func(page *pb.RangeRequest) (*pb.RangeResponse, error) { return k.KVClient.Range(ctx, page, opts...) }
	for page, err := range request.Pages(rangeFrom(r, r.Key, c.rev, maxScanKeys, true), read) {
		if err != nil {
			return err
		}
		for _, kv := range page.Kvs {
			if c.keys%64 == 0 {
				c.own = append(c.own, 0)
			}
			if !k.strays.Is(kv.Key) {
				c.own[c.keys/64] |= 1 << (c.keys % 64)
			}
			c.keys++
		}
	}
	return nil
}

func keyAfter(resp *pb.RangeResponse) []byte {
	return append(bytes.Clone(resp.Kvs[len(resp.Kvs)-1].Key), 0)
}

// ownFrom counts the own keys from a position on.
func (c *census) ownFrom(at int64) (n int64) {
	for i, word := range c.own[at/64:] {
		if i == 0 {
			word >>= at % 64
		}
		n += int64(bits.OnesCount64(word))
	}
	return n
}

// span returns how many stored keys from a position on hold n own keys.
func (c *census) span(at, n int64) int64 {
	end := at
	for ; n > 0; end++ {
		n -= int64(c.own[end/64] >> (end % 64) & 1)
	}
	return end - at
}

// page serves a request with a limit, or for a count, from a census.
func (k *ownKV) page(
	ctx context.Context, r *pb.RangeRequest, c *census, opts []grpc.CallOption,
) (*pb.RangeResponse, error) {
	first := rangeFrom(r, r.Key, c.rev, r.Limit, r.KeysOnly)
	first.CountOnly = r.CountOnly
	resp, err := k.KVClient.Range(ctx, first, opts...)
	if err != nil {
		return nil, err
	}
	at := c.keys - resp.Count // the member counts from r.Key to the end
	resp.Count = c.ownFrom(at)
	if r.CountOnly {
		return resp, nil
	}
	want := min(r.Limit, resp.Count)
	next, kvs := resp, resp.Kvs[:0:0]
	for len(next.Kvs) > 0 {
		from := keyAfter(next)
		at += int64(len(next.Kvs))
		if kvs = append(kvs, k.strays.dropPairs(next.Kvs)...); int64(len(kvs)) >= want {
			break
		}
		refill := max(r.Limit, minRefill)
		more := rangeFrom(r, from, c.rev, min(c.span(at, want-int64(len(kvs))), refill), r.KeysOnly)
		if run := c.span(at, 1) - 1; run >= refill { // skip these strays without their values
			more.Limit, more.KeysOnly = min(run, maxScanKeys), true
		}
		if next, err = k.KVClient.Range(ctx, more, opts...); err != nil {
			return nil, err
		}
	}
	resp.Kvs, resp.More = kvs, want < resp.Count
	return resp, nil
}
