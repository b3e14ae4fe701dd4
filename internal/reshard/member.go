package reshard

import (
	"context"
	"errors"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"golang.org/x/sync/errgroup"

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
	// maxReads limits the concurrent requests with which get reads one member.
	maxReads = 64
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

// get reads keys linearizably, in concurrent requests. An element is nil if its
// key is absent.
func (m *Member) get(ctx context.Context, keys [][]byte, keysOnly bool) ([]*mvccpb.KeyValue, error) {
	kvs := make([]*mvccpb.KeyValue, len(keys))
	g, ctx := errgroup.WithContext(ctx)
	g.SetLimit(maxReads)
	for from := 0; from < len(keys); from += m.MaxTxnOps {
		to := min(from+m.MaxTxnOps, len(keys))
		g.Go(func() error { return m.getInto(ctx, kvs[from:to], keys[from:to], keysOnly) })
	}
	return kvs, g.Wait()
}

// getInto reads keys in one request, or in several if that is too large.
func (m *Member) getInto(ctx context.Context, kvs []*mvccpb.KeyValue, keys [][]byte, keysOnly bool) error {
	req := &pb.TxnRequest{}
	for _, key := range keys {
		req.Success = append(req.Success, request.Range(&pb.RangeRequest{Key: key, KeysOnly: keysOnly}))
	}
	resp, err := syncutil.Retry(ctx, persist, func(ctx context.Context) (*pb.TxnResponse, error) {
		resp, err := m.KV.Txn(ctx, req)
		return resp, wire.WithMember(m.Name, err)
	})
	if half := len(keys) / 2; tooLarge(err) && half > 0 {
		if err := m.getInto(ctx, kvs[:half], keys[:half], keysOnly); err != nil {
			return err
		}
		return m.getInto(ctx, kvs[half:], keys[half:], keysOnly)
	}
	for i, r := range resp.GetResponses() {
		for _, kv := range r.GetResponseRange().GetKvs() {
			kvs[i] = kv
		}
	}
	return err
}

// scan passes the member's user keys from a key on to fn, a page at a time. Each
// page is read at the current revision, so a compaction does not disturb it.
func (m *Member) scan(ctx context.Context, from []byte, fn func(keys [][]byte) error) error {
	return m.scanRange(ctx, from, []byte{0}, fn)
}

// scanRange is scan for any range.
func (m *Member) scanRange(ctx context.Context, from, end []byte, fn func(keys [][]byte) error) error {
	read := func(r *pb.RangeRequest) (*pb.RangeResponse, error) { return m.read(ctx, r) }
	for resp, err := range request.Pages(&pb.RangeRequest{Key: from, RangeEnd: end, KeysOnly: true, Limit: scanPage}, read) {
		if err != nil {
			return err
		}
		keys := make([][]byte, len(resp.Kvs))
		for i, kv := range resp.Kvs {
			keys[i] = kv.Key
		}
		if err := fn(keys); err != nil {
			return err
		}
	}
	return nil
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
	bytesPerKey int
	limit       int // of keys; it grows as the estimate proves itself
}

const (
	// chunkBytes is the size of a read in a pass without a rate limit.
	chunkBytes = 512 << 10
	// firstChunk and maxChunk are the keys of the first read, and of the largest.
	firstChunk, maxChunk = 4, 1024
)

// next returns how many keys to read for about so many bytes.
func (c *chunker) next(bytes int) int {
	return max(min(bytes/max(c.bytesPerKey, 1), max(c.limit, firstChunk)), 1)
}

// observe records that a read of n keys has returned so many bytes.
func (c *chunker) observe(n, bytes int) {
	c.bytesPerKey, c.limit = bytes/n, min(4*max(c.limit, firstChunk), maxChunk)
}
