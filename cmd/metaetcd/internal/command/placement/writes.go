package placement

import (
	"context"
	"errors"
	"fmt"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/metaetcd/metaetcd/internal/format"
)

// progressInterval is how often a watch asks whether it has reached its end.
const progressInterval = 100 * time.Millisecond

// etcd is a member or a plain etcd.
type etcd struct {
	kv      pb.KVClient
	watcher clientv3.Watcher
	timeout time.Duration // for each response
	rate    int64         // the most bytes of keys to read per second; 0 means no limit
}

func (c *command) etcdOf(kv pb.KVClient, watcher clientv3.Watcher) etcd {
	return etcd{kv: kv, watcher: watcher, timeout: c.flags.Timeout(), rate: int64(c.rate)}
}

func (e etcd) revision(ctx context.Context) (int64, error) {
	resp, err := readPage(ctx, e.kv, e.timeout, &pb.RangeRequest{Key: []byte(format.FirstUserKey), CountOnly: true})
	return resp.GetHeader().GetRevision(), rpctypes.Error(err)
}

// eachWrite calls f with the pair of each put and delete of a user key during a window.
// The window is bounded by revisions, so a watch that lags misses none.
func (e etcd) eachWrite(ctx context.Context, window time.Duration, f func(*mvccpb.KeyValue)) error {
	seen, err := e.revision(ctx)
	if err != nil {
		return err
	}
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	// Watch and RequestProgress block while the etcd is unavailable.
	limit := time.AfterFunc(window+2*e.timeout, cancel)
	defer limit.Stop()
	next := time.After(window)
	responses := e.watcher.Watch(ctx, format.FirstUserKey, clientv3.WithFromKey(), clientv3.WithRev(seen+1))
	for last := int64(0); last == 0 || seen < last; {
		select {
		case <-next:
			if last == 0 {
				if last, err = e.revision(ctx); err != nil {
					return err
				}
			}
			_ = e.watcher.RequestProgress(ctx) // if it fails, so does the watch
			next = time.After(progressInterval)
		case resp, open := <-responses:
			if !open {
				return errors.New("its watch has not delivered the writes in time")
			}
			if err := resp.Err(); err != nil {
				return fmt.Errorf("watch: %w", err)
			}
			if resp.IsProgressNotify() {
				seen = max(seen, resp.Header.Revision)
			}
			for _, event := range resp.Events {
				if seen = event.Kv.ModRevision; last == 0 || seen <= last {
					f(event.Kv)
				}
			}
		}
	}
	return nil
}
