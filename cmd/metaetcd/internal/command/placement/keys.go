package placement

import (
	"context"
	"errors"
	"iter"
	"sync"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/protobuf/proto"

	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/cli"
	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/connect"
	"github.com/metaetcd/metaetcd/internal/etcd/scan"
	"github.com/metaetcd/metaetcd/internal/etcd/wire"
	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// keys yields the user keys in ascending order, and last an error if it has one. among
// is the number of etcds that are read at once. The keys count toward progress's total.
func (e etcd) keys(ctx context.Context, among int, progress *cli.Progress) iter.Seq2[*mvccpb.KeyValue, error] {
	var due time.Time // of the next page, by the rate
	var first sync.Once
	read := func(ctx context.Context, r *pb.RangeRequest) (*pb.RangeResponse, error) {
		if err := syncutil.Pause(ctx, time.Until(due)); err != nil {
			return nil, err
		}
		due = time.Now()
		page, err := readPage(ctx, e.kv, e.timeout, r)
		if err != nil {
			return nil, rpctypes.Error(err)
		}
		first.Do(func() { progress.AddTotal(page.Count) })
		if e.rate > 0 {
			due = due.Add(time.Duration(proto.Size(page)) * time.Second / time.Duration(e.rate))
		}
		return page, nil
	}
	return scan.Scan{Keys: scan.UserKeys(), Among: among, Read: read}.Pairs(ctx)
}

func readPage(
	ctx context.Context, kv pb.KVClient, timeout time.Duration, req *pb.RangeRequest,
) (*pb.RangeResponse, error) {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	page, err := wire.RetryTransient(ctx, func(ctx context.Context) (*pb.RangeResponse, error) {
		return kv.Range(ctx, req)
	})
	if err != nil && errors.Is(ctx.Err(), context.DeadlineExceeded) {
		return nil, connect.TimedOut("reading the keys", connect.DialTimeoutAdvice(timeout), ctx.Err())
	}
	return page, err
}
