package snapshot

import (
	"context"
	"fmt"
	"iter"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/metaetcd/metaetcd/internal/etcd/request"
	"github.com/metaetcd/metaetcd/internal/format"
)

// Getter reads keys. *metaetcd.Client and *clientv3.Client implement it.
type Getter interface {
	Get(ctx context.Context, key string, opts ...clientv3.OpOption) (*clientv3.GetResponse, error)
}

// Source reads keys and leases. *metaetcd.Client and *clientv3.Client implement
// it.
type Source interface {
	Getter
	Leases(ctx context.Context) (*clientv3.LeaseLeasesResponse, error)
	TimeToLive(ctx context.Context, id clientv3.LeaseID, opts ...clientv3.LeaseOption) (*clientv3.LeaseTimeToLiveResponse, error)
}

// Cluster is a meta cluster. A plain etcd does not qualify, because some
// versions notify a watch of progress before they have sent its events.
type Cluster interface {
	Source
	Watch(ctx context.Context, key string, opts ...clientv3.OpOption) clientv3.WatchChan
	RequestProgress(ctx context.Context) error
}

const maxPageKeys = 5_000

// Pairs yields all user keys at revision, in key order. If revision is 0, each
// page is read at the current revision. opts apply to every page, and must not
// change its range or limit.
func Pairs(
	ctx context.Context, from Getter, revision int64, opts ...clientv3.OpOption,
) iter.Seq2[*mvccpb.KeyValue, error] {
	read := func(r *pb.RangeRequest) (*pb.RangeResponse, error) {
		page := []clientv3.OpOption{
			clientv3.WithRange(string(r.RangeEnd)), clientv3.WithRev(revision), clientv3.WithLimit(r.Limit),
		}
		resp, err := from.Get(ctx, string(r.Key), append(page, opts...)...)
		return (*pb.RangeResponse)(resp), err
	}
	return func(yield func(*mvccpb.KeyValue, error) bool) {
		all := &pb.RangeRequest{Key: []byte(format.FirstUserKey), RangeEnd: []byte{0}, Limit: maxPageKeys}
		for page, err := range request.Pages(all, read) {
			if err != nil {
				yield(nil, readingError(revision, err))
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

func readingError(revision int64, err error) error {
	if revision == 0 {
		return fmt.Errorf("reading the keys: %w", err)
	}
	return fmt.Errorf("reading the keys at revision %d: %w", revision, err)
}

// CurrentRevision returns a revision that covers all acknowledged writes.
func CurrentRevision(ctx context.Context, from Getter) (int64, error) {
	resp, err := from.Get(ctx, format.FirstUserKey, clientv3.WithKeysOnly())
	if err != nil {
		return 0, fmt.Errorf("reading the current revision: %w", err)
	}
	return resp.Header.Revision, nil
}
