package placement

import (
	"context"
	"errors"
	"fmt"
	"iter"
	"math"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	"github.com/metaetcd/metaetcd/internal/cluster/member"
	"github.com/metaetcd/metaetcd/internal/etcd/request"
	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/syncutil"
)

const (
	maxPageKeys = 4096
	// maxPageBytes bounds memory: a larger page is dropped unread, and requested
	// again with fewer keys.
	maxPageBytes = 4 * request.PageBytes
)

// keys yields the user keys in ascending order, and last an error if it has one. Each
// page is read at the latest revision, so a compaction cannot end the scan.
func (e etcd) keys(ctx context.Context) iter.Seq2[*mvccpb.KeyValue, error] {
	var pause time.Duration // that the last page has earned
	read := func(r *pb.RangeRequest) (*pb.RangeResponse, error) {
		if err := syncutil.Pause(ctx, pause); err != nil {
			return nil, err
		}
		page, err := readPage(ctx, e.kv, e.timeout, r)
		if e.rate > 0 {
			pause = time.Duration(proto.Size(page)) * time.Second / time.Duration(e.rate)
		}
		return page, err
	}
	return func(yield func(*mvccpb.KeyValue, error) bool) {
		all := &pb.RangeRequest{Key: []byte(format.FirstUserKey), RangeEnd: []byte{0}, Limit: maxPageKeys}
		for page, err := range request.Pages(all, read) {
			if err != nil {
				yield(nil, rpctypes.Error(err))
				return
			}
			for _, kv := range page.Kvs {
				if !yield(kv, nil) {
					return
				}
			}
		}
	}
}

func readPage(
	ctx context.Context, kv pb.KVClient, timeout time.Duration, req *pb.RangeRequest,
) (*pb.RangeResponse, error) {
	maxBytes := maxPageBytes
	if req.Limit == 1 {
		maxBytes = math.MaxInt32
	}
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	page, err := member.RetryTransient(ctx, func(ctx context.Context) (*pb.RangeResponse, error) {
		return kv.Range(ctx, req, grpc.MaxCallRecvMsgSize(maxBytes))
	})
	if err != nil && errors.Is(ctx.Err(), context.DeadlineExceeded) {
		return nil, fmt.Errorf("no response within %s: %w", timeout, ctx.Err())
	}
	return page, err
}
