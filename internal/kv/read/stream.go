package read

import (
	"bytes"
	"context"
	"math"

	lru "github.com/hashicorp/golang-lru/v2"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/protobuf/proto"

	"github.com/metaetcd/metaetcd/internal/keyspace"
	"github.com/metaetcd/metaetcd/internal/kv/translate"
	"github.com/metaetcd/metaetcd/internal/log/feed"
	"github.com/metaetcd/metaetcd/internal/log/mergedlog"
	"github.com/metaetcd/metaetcd/internal/syncutil"
)

const (
	firstChunk = 10      // keys of a stream's first chunk, as etcd's, where it is not known how large they are
	mostFirst  = 1000    // keys of the first chunk, where it is known
	mostGrowth = 16      // times that a chunk may have the keys of the one before
	chunkBytes = 1 << 20 // bytes that later chunks aim at. For each, the members count all keys that are left of the range.
	knownSizes = 1 << 10 // ranges of which the size of a pair is remembered
	large      = 100     // keys of a chunk from which on it is: streams of less begin as etcd's do
)

// sizes are the most bytes that a pair of a range has had, in the mean of a chunk. Ranges go by their ends: that is the same for all pages of a list.
type sizes struct{ *lru.Cache[rangeEnd, int] }

type rangeEnd struct {
	key      string
	keysOnly bool
}

func newSizes() sizes {
	c, _ := lru.New[rangeEnd, int](knownSizes) // fails only without a size
	return sizes{c}
}

// first is how many keys the first chunk of a range has.
func (s sizes) first(r rangeEnd) int64 {
	if size, known := s.Get(r); known {
		return min(max(int64(chunkBytes/size), 1), mostFirst)
	}
	return firstChunk
}

// learn takes in a chunk of a range, and returns how large its pairs may be.
func (s sizes) learn(r rangeEnd, keys, bytes int) (size int) {
	size, _ = s.Get(r)
	if keys > 0 {
		size = max(size, bytes/keys, 1)
	}
	if keys >= large {
		s.Add(r, size)
	}
	return size
}

// stream is one RangeStream call.
type stream struct {
	reader *Reader
	req    *pb.RangeRequest
	send   func(*pb.RangeResponse) error

	moment                // what is sent, at a closed revision
	header headerRevision // of the answer
	sent   int64          // keys
	next   []byte         // what follows the last of them
}

// pin finds the stream's revision. It keeps the one that it has begun with when the log was restarted under it, and waits until that is closed
// for the range again: the new log may have begun without a member.
func (s *stream) pin(ctx context.Context, f *feed.Feed) (err error) {
	if s.sent == 0 {
		s.moment, s.header, err = s.reader.readRevision(ctx, f, s.req)
		return err
	}
	ns := s.reader.needsOf(keyspace.RangeOf(s.req.Key, s.req.RangeEnd))
	if s.req.Revision > 0 {
		s.header = s.reader.revisionBeside(ctx, f, ns, s.req)
	}
	return ns.wait(ctx, f, s.at, s.reader.cfg.Clock.Epoch())
}

// run sends what has not been sent yet.
func (s *stream) run(ctx context.Context, f *feed.Feed) error {
	key, end, empty := s.req.Key, s.req.RangeEnd, false
	if len(end) > 0 {
		key, end, empty = translate.ClipReserved(key, end)
	}
	if empty || len(end) == 0 || s.req.CountOnly || s.req.SortTarget != pb.RangeRequest_KEY {
		return s.whole(ctx, f)
	}
	members := s.reader.cfg.Ring.MembersOf(key, end)
	if s.sent == 0 {
		s.next = key
	}
	for try := 1; ; try++ {
		again, err := s.reader.behind(ctx, f, members, s.at, try, s.pieces(ctx, f, end, members))
		if !again {
			return f.OrEnd(err)
		}
	}
}

// whole sends what must be read before any of it can be sent: a count, a single key, or a range that is sorted by something
// else than its keys. etcd sorts each chunk of such a range by itself, and goes on behind the chunk's last key, whichever that
// is, so that a range of more than one chunk comes with keys missing or doubled; here it is what Range answers.
func (s *stream) whole(ctx context.Context, f *feed.Feed) error {
	resp, err := s.reader.rangeAt(ctx, f, s.req, s.moment)
	if err != nil {
		return err
	}
	resp.Header = s.reader.cfg.Feeds.Header()
	if resp.Header.Revision, err = s.header(ctx); err != nil {
		return err
	}
	for n := int64(firstChunk); int64(len(resp.Kvs)) > n; {
		chunk := &pb.RangeResponse{Kvs: resp.Kvs[:n:n]}
		resp.Kvs = resp.Kvs[n:]
		s.sent += n
		n = nextChunk(n, proto.Size(chunk)/len(chunk.Kvs))
		if err := s.send(chunk); err != nil {
			return err
		}
	}
	return s.send(resp)
}

// pieces sends a range in the order of its keys, as it is read.
func (s *stream) pieces(ctx context.Context, f *feed.Feed, end []byte, members []int) error {
	shown, answered := details(s.req)
	b := s.reader.newBases(f, members, s.moment, shown, answered)
	p, err := s.open(ctx, b, end)
	if err != nil {
		return err
	}
	before, limit := s.sent, s.req.Limit
	if limit <= 0 {
		limit = math.MaxInt64
	}
	of := rangeEnd{string(end), s.req.KeysOnly}
	for n := s.reader.sizes.first(of); ; {
		if s.at < s.reader.cfg.Feeds.Compacted.Load() { // the members may have it still, as a compaction leaves them a bit more
			return rpctypes.ErrGRPCCompacted
		}
		kvs, err := take(ctx, p, b, min(n, limit-s.sent))
		if err != nil {
			return err
		}
		resp := &pb.RangeResponse{Kvs: kvs}
		n = nextChunk(n, s.reader.sizes.learn(of, len(kvs), proto.Size(resp)))
		total, sent := before+p.Total(), s.sent+int64(len(kvs))
		last := sent >= min(limit, total) || len(kvs) == 0
		if last {
			resp.Header, resp.Count, resp.More = s.reader.cfg.Feeds.Header(), total, sent < total
			if resp.Header.Revision, err = s.header(ctx); err != nil {
				return err
			}
		}
		if s.req.KeysOnly {
			stripPairs(kvs, s.req.SortTarget)
		}
		// Only now: whatever fails before is done again, by the next feed.
		if s.sent = sent; len(kvs) > 0 {
			s.next = append(bytes.Clone(kvs[len(kvs)-1].Key), 0)
		}
		if resp.More && sent >= large {
			s.reader.bookmarks.leave(bookmark{next: s.rest(b, end), pieces: p, snaps: b.snaps})
		}
		// In this process what was sent is the receiver's.
		if err := s.send(resp); err != nil || last {
			return err
		}
	}
}

// rest names what has not been sent yet.
func (s *stream) rest(b *bases, end []byte) page {
	return page{f: b.f, at: s.at, key: string(s.next), end: string(end), members: len(b.members), shown: b.shown}
}

// open locates the bases, and begins the list; or it goes on with one whose last page has ended here.
func (s *stream) open(ctx context.Context, b *bases, end []byte) (*pager, error) {
	if mark, found := s.reader.bookmarks.take(s.rest(b, end)); found {
		b.snaps = mark.snaps
		mark.pieces.Resume()
		return mark.pieces, nil
	}
	if err := b.locate(ctx, s.next, end); err != nil {
		return nil, err
	}
	tails := make([][]*mergedlog.Event, len(b.snaps))
	for i := range tails {
		tails[i] = b.snaps[i].Tail
	}
	return newPager(bytes.Clone(s.next), bytes.Clone(end), tails), nil // it may outlive the request
}

// take reads what the next n keys need, and returns as many of them as that shows: all, or those that are left, or at least one.
func take(ctx context.Context, p *pager, b *bases, n int64) ([]*mvccpb.KeyValue, error) {
	for {
		reqs := p.Plan(n)
		resps := make([]*pb.RangeResponse, len(reqs))
		err := syncutil.FanOut(ctx, len(reqs), func(ctx context.Context, i int) (err error) {
			if reqs[i] != nil {
				resps[i], err = b.readBase(ctx, reqs[i], i)
			}
			return err
		})
		if err != nil {
			return nil, err
		}
		asked := false
		for i, resp := range resps {
			if resp != nil {
				p.Add(i, resp)
				asked = true
			}
		}
		kvs, err := p.Take(n)
		if err == nil {
			err = b.complete(ctx, kvs, true)
		}
		if err != nil || len(kvs) > 0 || !asked {
			return kvs, err
		}
	}
}

// nextChunk is how many keys the chunk after one of n keys has, where pairs may have so many bytes; 0: it is not known.
func nextChunk(n int64, size int) int64 {
	if size == 0 {
		return n
	}
	return min(max(int64(chunkBytes/size), 1), mostGrowth*n)
}
