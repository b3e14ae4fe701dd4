package placement

import (
	"context"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"
)

// laggingEtcd takes one write each second. Its watch delivers each one late.
type laggingEtcd struct {
	pb.KVClient
	clientv3.Watcher
	began time.Time
	lag   time.Duration
}

func (l laggingEtcd) Range(context.Context, *pb.RangeRequest, ...grpc.CallOption) (*pb.RangeResponse, error) {
	return &pb.RangeResponse{Header: &pb.ResponseHeader{Revision: 1 + int64(time.Since(l.began)/time.Second)}}, nil
}

func (laggingEtcd) RequestProgress(context.Context) error { return nil }

func (l laggingEtcd) Watch(ctx context.Context, _ string, _ ...clientv3.OpOption) clientv3.WatchChan {
	responses := make(chan clientv3.WatchResponse, 100)
	go func() {
		defer close(responses)
		for rev, wait := int64(2), time.Second+l.lag; ; rev, wait = rev+1, time.Second {
			select {
			case <-ctx.Done():
				return
			case <-time.After(wait):
				responses <- clientv3.WatchResponse{Events: []*clientv3.Event{{Kv: &mvccpb.KeyValue{ModRevision: rev}}}}
			}
		}
	}()
	return responses
}

func TestALaggingWatchCountsAllWritesOrFails(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		count := func(lag time.Duration) (writes int, err error) {
			l := laggingEtcd{began: time.Now(), lag: lag}
			from := etcd{kv: l, watcher: l, timeout: 10 * time.Second}
			err = from.eachWrite(t.Context(), 10500*time.Millisecond, func(*mvccpb.KeyValue) { writes++ })
			return writes, err
		}
		for _, lag := range []time.Duration{0, 7 * time.Second} {
			writes, err := count(lag)
			require.NoError(t, err)
			require.Equal(t, 10, writes, lag)
		}
		_, err := count(time.Hour)
		require.ErrorContains(t, err, "in time")
	})
}
