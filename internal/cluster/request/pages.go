package request

import (
	"bytes"
	"iter"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"
)

const (
	// PageBytes is the size that Pages aims at.
	PageBytes = 4 << 20
	// firstPageKeys limits the first page with values, whose size is unknown.
	firstPageKeys = 16
)

// Pages reads a range in ascending key order, and yields its pages that are not
// empty. An error is the last thing that it yields. A page has at most
// req.Limit keys, which must be positive. read sends the request for one page,
// at the latest revision unless req names one.
//
// etcd limits a page by keys, not bytes, and counts the rest of the range for
// each page. Pages therefore grow until they reach about PageBytes. If one
// exceeds the client's message limit, Pages asks again for half the keys.
func Pages(
	req *pb.RangeRequest, read func(*pb.RangeRequest) (*pb.RangeResponse, error),
) iter.Seq2[*pb.RangeResponse, error] {
	return func(yield func(*pb.RangeResponse, error) bool) {
		key, limit := req.Key, req.Limit
		if !req.KeysOnly {
			limit = min(limit, firstPageKeys)
		}
		for {
			next := proto.CloneOf(req)
			next.Key, next.Limit = key, limit
			page, err := read(next)
			switch {
			case status.Code(err) == codes.ResourceExhausted && limit > 1:
				limit /= 2
				continue
			case err != nil:
				yield(nil, err)
				return
			case len(page.Kvs) == 0:
				return
			}
			// The caller owns the page, so it is measured first.
			n, more := len(page.Kvs), page.More
			key = append(bytes.Clone(page.Kvs[n-1].Key), 0)
			fit := PageBytes * int64(n) / int64(proto.Size(page))
			limit = max(1, min(2*limit, fit, req.Limit))
			if !yield(page, nil) || !more {
				return
			}
		}
	}
}
