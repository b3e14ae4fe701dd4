package request

import (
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
)

// Pages reads a range in ascending key order, and yields each page that is not empty.
// After an error it yields nothing more. A page has at most req.Limit keys, and
// req.Limit must be positive. read sends the request for one page, at the latest
// revision unless req names a revision. A page's request may cover only a part of the
// range, so the page's Count and More say nothing about the whole range.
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
