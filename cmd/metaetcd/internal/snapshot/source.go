package snapshot

import (
	"context"
	"fmt"
	"iter"

	"go.etcd.io/etcd/api/v3/mvccpb"
	clientv3 "go.etcd.io/etcd/client/v3"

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

const (
	firstPage = 16      // keys; grows once their size is known
	maxPage   = 5_000   // keys
	pageBytes = 4 << 20 // approximate
)

// Pairs yields all user keys at revision, in key order. If revision is 0, each
// page is read at the current revision. opts apply to every page.
func Pairs(ctx context.Context, from Getter, revision int64, opts ...clientv3.OpOption) iter.Seq2[*mvccpb.KeyValue, error] {
	return func(yield func(*mvccpb.KeyValue, error) bool) {
		key, limit := format.FirstUserKey, int64(firstPage)
		for {
			page := []clientv3.OpOption{clientv3.WithFromKey(), clientv3.WithRev(revision), clientv3.WithLimit(limit)}
			resp, err := from.Get(ctx, key, append(page, opts...)...)
			if err != nil {
				yield(nil, readingError(revision, err))
				return
			}
			bytes := 0
			for _, kv := range resp.Kvs {
				bytes += len(kv.Key) + len(kv.Value)
				if !yield(kv, nil) {
					return
				}
			}
			if !resp.More || len(resp.Kvs) == 0 {
				return
			}
			key = string(resp.Kvs[len(resp.Kvs)-1].Key) + "\x00"
			limit = min(4*limit, maxPage, max(1, pageBytes*int64(len(resp.Kvs))/int64(max(bytes, 1))))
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
