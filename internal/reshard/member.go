package reshard

import (
	"bytes"
	"context"
	"errors"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"

	"github.com/metaetcd/metaetcd/internal/cluster/request"
	"github.com/metaetcd/metaetcd/internal/cluster/topology"
	"github.com/metaetcd/metaetcd/internal/cluster/wire"
	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/syncutil"
)

const (
	// requestTimeout limits one attempt of a request.
	requestTimeout = 10 * time.Second
	// scanPage is the number of keys that a scan reads at once, without values.
	// etcd counts the rest of the range for each request, so it must not be small.
	scanPage = 10_000
)

// persist repeats an idempotent step while a member is unavailable.
var persist = syncutil.RetryPolicy{Retryable: wire.IsTransient, AttemptTimeout: requestTimeout}

func isMismatch(err error) bool { return errors.As(err, new(*topology.Error)) }

// connect returns members of the view by name.
func (m *Mover) connect(ctx context.Context, v *View, names []string) (map[string]*Member, error) {
	members := map[string]*Member{}
	for _, name := range names {
		member, err := m.Host.Connect(ctx, v.TopologyRecord, name)
		if err != nil {
			return nil, err
		}
		members[name] = member
	}
	return members, nil
}

// read reads a range linearizably.
func (m *Member) read(ctx context.Context, req *pb.RangeRequest) (*pb.RangeResponse, error) {
	return syncutil.Retry(ctx, persist, func(ctx context.Context) (*pb.RangeResponse, error) {
		resp, err := m.KV.Range(ctx, req)
		return resp, wire.WithMember(m.Name, err)
	})
}

// revision returns the member's current revision.
func (m *Member) revision(ctx context.Context) (int64, error) {
	resp, err := m.read(ctx, &pb.RangeRequest{Key: []byte(format.KeyFence), CountOnly: true})
	return resp.GetHeader().GetRevision(), err
}

// compacted returns the member's record of the compacted revision, and its own
// current revision.
func (m *Member) compacted(ctx context.Context) (compacted, rev int64, err error) {
	resp, err := m.read(ctx, &pb.RangeRequest{Key: []byte(format.KeyCompacted)})
	if err != nil {
		return 0, 0, err
	}
	if len(resp.Kvs) == 0 {
		return 0, 0, &topology.Error{Kind: topology.ErrLostMember, Member: m.Name}
	}
	compacted, err = format.ParseNumber(resp.Kvs[0].Value)
	return compacted, resp.Header.GetRevision(), wire.WithMember(m.Name, err)
}

// get reads keys linearizably. An element is nil if its key is absent.
func (m *Member) get(ctx context.Context, keys [][]byte, keysOnly bool) ([]*mvccpb.KeyValue, error) {
	if len(keys) <= m.MaxTxnOps {
		req := &pb.TxnRequest{}
		for _, key := range keys {
			req.Success = append(req.Success, request.Range(&pb.RangeRequest{Key: key, KeysOnly: keysOnly}))
		}
		resp, err := syncutil.Retry(ctx, persist, func(ctx context.Context) (*pb.TxnResponse, error) {
			resp, err := m.KV.Txn(ctx, req)
			return resp, wire.WithMember(m.Name, err)
		})
		if !tooLarge(err) || len(keys) == 1 {
			kvs := make([]*mvccpb.KeyValue, len(keys))
			for i, r := range resp.GetResponses() {
				for _, kv := range r.GetResponseRange().GetKvs() {
					kvs[i] = kv
				}
			}
			return kvs, err
		}
	}
	kvs, err := m.get(ctx, keys[:len(keys)/2], keysOnly)
	if err != nil {
		return nil, err
	}
	rest, err := m.get(ctx, keys[len(keys)/2:], keysOnly)
	return append(kvs, rest...), err
}

// scan passes the member's user keys from a key on to fn, a page at a time. Each
// page is read at the current revision, so a compaction does not disturb it.
func (m *Member) scan(ctx context.Context, from []byte, fn func(keys [][]byte) error) error {
	for limit := int64(scanPage); ; {
		resp, err := m.read(ctx, &pb.RangeRequest{Key: from, RangeEnd: []byte{0}, KeysOnly: true, Limit: limit})
		if tooLarge(err) && limit > 1 {
			limit /= 2
			continue
		}
		if err != nil || len(resp.Kvs) == 0 {
			return err
		}
		keys := make([][]byte, len(resp.Kvs))
		for i, kv := range resp.Kvs {
			keys[i] = kv.Key
		}
		from = append(bytes.Clone(keys[len(keys)-1]), 0)
		if err := fn(keys); err != nil || !resp.More {
			return err
		}
	}
}

// firstKey is where a scan of all user keys begins.
var firstKey = []byte(format.FirstUserKey)

// size returns the bytes of a stored key as users see it, or 0 for nil.
func size(kv *mvccpb.KeyValue) int {
	if _, value, err := format.ParseHeader(kv.GetValue()); err == nil {
		return len(kv.Key) + len(value)
	}
	return len(kv.GetKey()) + len(kv.GetValue())
}

// chunker sizes the reads of values so that each returns about a number of bytes.
// Sizes are not known in advance, so it goes by the previous read.
type chunker struct {
	bytes int
	next  int
}

const (
	// chunkBytes is the size of a read or write without a rate limit.
	chunkBytes = 512 << 10
	// firstChunk and maxChunk are the keys of the first read, and of the largest.
	firstChunk, maxChunk = 4, 1024
)

// take returns the keys for the next read, and the others.
func (c *chunker) take(keys [][]byte) (chunk, rest [][]byte) {
	if c.next == 0 {
		c.next = firstChunk
	}
	n := min(c.next, len(keys))
	return keys[:n:n], keys[n:]
}

// observe records that a read of n keys has returned so many bytes.
func (c *chunker) observe(n, bytes int) {
	c.next = max(min(n*c.bytes/max(bytes, 1), 4*c.next, maxChunk), 1)
}
