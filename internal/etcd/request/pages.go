package request

import (
	"bytes"
	"iter"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/metaetcd/metaetcd/internal/keyspace"
)

const (
	// PageBytes is the size that Pages aims at.
	PageBytes = 2 << 20
	// firstPageKeys limits the first page with values, whose size is unknown.
	firstPageKeys = 8
	// shrinkFactor divides the limit after a page that was too large. The server has
	// built that page in vain, so the next attempt should fit.
	shrinkFactor = 8
	// maxCounted is how many keys etcd may count for a page before a Cursor narrows
	// its range. Writes wait while etcd counts.
	maxCounted = 50_000
	// A small page may have countedPerKey keys counted for each of its own, and any
	// page minCounted. Counting that many costs about as much as a request.
	countedPerKey = 16
	minCounted    = 2048
)

// Pages reads a range in ascending key order, and yields its pages that are not
// empty. An error is the last thing that it yields. A page has at most
// req.Limit keys, which must be positive. read sends the request for one page,
// at the latest revision unless req names one. That request may be for a part of
// the range, so a page's Count and More say nothing about the whole.
//
// etcd limits a page by keys, not bytes. Pages therefore grow until they reach about
// PageBytes. If one exceeds the client's message limit, Pages asks again for fewer
// keys. Only req.Limit protects the server, so read users' values with package scan.
func Pages(
	req *pb.RangeRequest, read func(*pb.RangeRequest) (*pb.RangeResponse, error),
) iter.Seq2[*pb.RangeResponse, error] {
	return func(yield func(*pb.RangeResponse, error) bool) {
		at, limit := NewCursor(keyspace.RangeOf(req.Key, req.RangeEnd)), req.Limit
		if !req.KeysOnly {
			limit = min(limit, firstPageKeys)
		}
		for more := true; more; {
			next := proto.CloneOf(req)
			next.Key, next.RangeEnd = at.Next()
			next.Limit = limit
			page, err := read(next)
			switch {
			case status.Code(err) == codes.ResourceExhausted && limit > 1:
				limit = max(limit/shrinkFactor, 1)
				continue
			case err != nil:
				yield(nil, err)
				return
			}
			// The caller owns the page, so it is measured first.
			if more = at.Advance(page); len(page.Kvs) == 0 {
				continue
			}
			fit := PageBytes * int64(len(page.Kvs)) / int64(proto.Size(page))
			limit = max(1, min(2*limit, fit, req.Limit))
			if !yield(page, nil) {
				return
			}
		}
	}
}

// Cursor is a position in a range. etcd counts all keys of a request's range, whatever
// its limit, which would make a scan quadratic. So a Cursor asks only for the keys
// that share a prefix with its position. The prefix grows whenever etcd has counted
// too many, and shrinks when its keys are exhausted. Repeated steps in one direction
// double, so a long prefix that all keys share costs few requests.
type Cursor struct {
	rest   keyspace.Range // the part that has not been read yet
	prefix int            // the next page's keys share this many bytes with rest.Key
	step   int            // what the last page has added to prefix
}

// NewCursor returns a Cursor at the start of a range.
func NewCursor(keys keyspace.Range) *Cursor { return &Cursor{rest: keys} }

// Next returns the range to request for the next page.
func (c *Cursor) Next() (key, end []byte) { return c.rest.Key, c.end() }

// end returns the end of the next page's range.
func (c *Cursor) end() []byte {
	if part := keyspace.Prefix(c.rest.Key[:c.prefix]); !part.Unbounded() && c.rest.Contains(part.End) {
		return part.End
	}
	return c.rest.End
}

// Advance moves past a page, and reports whether keys may remain.
func (c *Cursor) Advance(page *pb.RangeResponse) bool {
	if page.More && len(page.Kvs) > 0 {
		c.rest.Key = append(bytes.Clone(page.Kvs[len(page.Kvs)-1].Key), 0)
		c.narrow(page)
		return true
	}
	end := c.end()
	if bytes.Equal(end, c.rest.End) {
		return false
	}
	if len(page.Kvs) > 0 {
		c.step = 0
	}
	c.step = min(2*c.step, -1)
	c.rest.Key = end
	c.prefix = max(len(end)+c.step, 0)
	return true
}

// narrow lengthens the prefix if etcd has counted too many keys for a page. A step of
// more than a byte stays within the prefix that the page's keys share.
func (c *Cursor) narrow(page *pb.RangeResponse) {
	if page.Count <= int64(min(max(countedPerKey*len(page.Kvs), minCounted), maxCounted)) {
		c.step = 0
		return
	}
	first := page.Kvs[0].Key
	shared := 0
	for shared < min(len(first), len(c.rest.Key)) && first[shared] == c.rest.Key[shared] {
		shared++
	}
	c.step = max(min(2*c.step, shared-c.prefix), 1)
	c.prefix = min(c.prefix+c.step, len(c.rest.Key))
}
