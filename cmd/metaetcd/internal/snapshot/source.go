package snapshot

import (
	"context"
	"fmt"
	"io"
	"iter"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/cli"
	"github.com/metaetcd/metaetcd/internal/etcd/scan"
	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/service"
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
	service.Scannable
	Watch(ctx context.Context, key string, opts ...clientv3.OpOption) clientv3.WatchChan
	RequestProgress(ctx context.Context) error
}

// local is a source on this host, which has one revision and needs no pages.
type local interface {
	Pairs(ctx context.Context) iter.Seq2[*mvccpb.KeyValue, error]
}

// Pairs yields all user keys of an etcd at revision, in key order; see scan.Scan. opts
// apply to every page, and must not change its range or limit.
func Pairs(
	ctx context.Context, from Getter, revision int64, opts ...clientv3.OpOption,
) iter.Seq2[*mvccpb.KeyValue, error] {
	if file, ok := from.(local); ok {
		return file.Pairs(ctx)
	}
	read := func(ctx context.Context, r *pb.RangeRequest) (*pb.RangeResponse, error) {
		page := []clientv3.OpOption{
			clientv3.WithRange(string(r.RangeEnd)), clientv3.WithRev(r.Revision), clientv3.WithLimit(r.Limit),
		}
		if r.Serializable {
			page = append(page, clientv3.WithSerializable())
		}
		resp, err := from.Get(ctx, string(r.Key), append(page, opts...)...)
		if err != nil {
			return nil, readingError(revision, err)
		}
		return (*pb.RangeResponse)(resp), nil
	}
	return scan.Scan{Keys: scan.UserKeys(), Revision: revision, Read: read}.Pairs(ctx)
}

// scanMembers passes the keys of a meta cluster to add, in no order; see read.NewScan.
// It reports its progress to out.
func scanMembers(ctx context.Context, from service.Scannable, revision int64, out io.Writer, add func(*mvccpb.KeyValue) error) error {
	progress := cli.NewProgress(out, "keys read", 0)
	defer progress.Done()
	ctx, fail := context.WithCancel(ctx)
	defer fail()
	var read int64
	var addErr error // is kept from the scanner, which would take it for a member's
	err := service.ScannerOf(from)(ctx, revision, func(kvs []*mvccpb.KeyValue, left int64) error {
		for _, kv := range kvs {
			if err := add(kv); err != nil {
				addErr = err
				fail()
				return ctx.Err()
			}
		}
		read += int64(len(kvs))
		progress.SetTotal(read + left)
		progress.Add(int64(len(kvs)))
		return nil
	})
	if err != nil && addErr == nil {
		return readingError(revision, err)
	}
	return addErr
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
