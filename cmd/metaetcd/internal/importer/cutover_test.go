package importer_test

import (
	"context"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"

	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/importer"
	"github.com/metaetcd/metaetcd/internal/etcd/request"
	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/testutil/tier"
	"github.com/metaetcd/metaetcd/metaetcdtest"
)

// observed passes each unary request of an etcd's clients, with its reply, to f.
func observed(f func(req, reply any)) metaetcdtest.Option {
	return metaetcdtest.WithClientConfig(func(cfg *clientv3.Config) {
		cfg.DialOptions = append(cfg.DialOptions, grpc.WithChainUnaryInterceptor(
			func(ctx context.Context, method string, req, reply any, cc *grpc.ClientConn, invoke grpc.UnaryInvoker, opts ...grpc.CallOption) error {
				defer f(req, reply)
				return invoke(ctx, method, req, reply, cc, opts...)
			}))
	})
}

// The cutover reads no keys, and writes only the records of the leases that have changed.
// It still sees every change of the leases and users.
func TestCutOverHandlesOnlyTheChanges(t *testing.T) {
	t.Parallel()
	var keysRead, leaseRecords, grants, usersRead atomic.Int64
	count := observed(func(req, reply any) {
		switch req := req.(type) {
		case *pb.RangeRequest:
			if string(req.Key) >= format.FirstUserKey {
				keysRead.Add(int64(len(reply.(*pb.RangeResponse).Kvs)))
			}
		case *pb.TxnRequest:
			for op := range request.AllOps(req) {
				if put := op.GetRequestPut(); put != nil && format.KindOf(put.Key) == format.KindLease {
					leaseRecords.Add(1)
				}
			}
		case *pb.LeaseGrantRequest:
			grants.Add(1)
		case *pb.AuthUserListRequest:
			usersRead.Add(1)
		}
	})
	source := metaetcdtest.Plain(t, metaetcdtest.WithUnsafeNoFsync(), count).Client(t)
	cluster := metaetcdtest.New(t, 1, metaetcdtest.WithUnsafeNoFsync(), count)
	fillSource(t, source, 500)
	const leases, revoked, renewed, added = 200, 1, 2, 1000
	for id := range clientv3.LeaseID(leases) {
		grant(t, source, id+1, 600)
	}
	_, err := source.RoleAdd(t.Context(), "reader")
	require.NoError(t, err)

	s := &script{steps: []step{
		{"press Enter", func() {
			grant(t, source, added, 900)
			apply(t, source, clientv3.OpPut("/added", "", clientv3.WithLease(added)), clientv3.OpDelete(key(1)))
			_, err := source.Revoke(t.Context(), revoked)
			require.NoError(t, err)
			for _, counter := range []*atomic.Int64{&keysRead, &leaseRecords, &grants, &usersRead} {
				counter.Store(0)
			}
		}},
		{"leases imported", func() {
			require.Zero(t, keysRead.Load())
			require.Zero(t, usersRead.Load())
			require.EqualValues(t, 1, leaseRecords.Load())
		}},
		{"clients can switch", func() { require.Less(t, grants.Load(), int64(leases/4), "leases share their timers") }},
	}}
	s.run(t, importer.Config{Source: source, Target: cluster.Config(), CutOver: closed()})
	require.NotContains(t, s.String(), "comparing all keys")
	cli := cluster.Client(t)
	require.Equal(t, pairs(t, source, 0), pairs(t, cli, 0))
	require.Equal(t, leaseIDs(t, source), leaseIDs(t, cli))
	kept, err := cli.KeepAliveOnce(t.Context(), renewed)
	require.NoError(t, err)
	require.EqualValues(t, 600, kept.TTL)
}

func leaseIDs(t *testing.T, from clientv3.Lease) (ids []clientv3.LeaseID) {
	t.Helper()
	resp, err := from.Leases(t.Context())
	require.NoError(t, err)
	for _, l := range resp.Leases {
		ids = append(ids, l.ID)
	}
	slices.Sort(ids)
	return ids
}

// A keep-alive and a new role cause no event, and still reach the meta cluster.
func TestCutOverReadsWhatHasNoEvents(t *testing.T) {
	t.Parallel()
	const id, ttl = 7, 600
	var renewed atomic.Bool
	aged := observed(func(_, reply any) {
		if left, ok := reply.(*pb.LeaseTimeToLiveResponse); ok && !renewed.Load() {
			left.TTL = ttl / 10
		}
	})
	source := metaetcdtest.Plain(t, metaetcdtest.WithUnsafeNoFsync(), aged).Client(t)
	cluster := metaetcdtest.New(t, 1, metaetcdtest.WithUnsafeNoFsync())
	grant(t, source, id, ttl)
	s := &script{steps: []step{{"press Enter", func() {
		renewed.Store(true)
		_, err := source.RoleAdd(t.Context(), "late-role")
		require.NoError(t, err)
	}}}}
	s.run(t, importer.Config{Source: source, Target: cluster.Config(), CutOver: closed()})
	left, err := cluster.Client(t).TimeToLive(t.Context(), id)
	require.NoError(t, err)
	require.Greater(t, left.TTL, int64(ttl/2))
	stored, err := cluster.Members[0].Client(t).Get(t.Context(), format.KeyAuth)
	require.NoError(t, err)
	require.Len(t, stored.Kvs, 1, "the members have no roles")
}

// Leases keep expiring after the writers have stopped. The cutover does not wait for the
// last of them, and their keys expire in the meta cluster too.
func TestCutOverWhileLeasesExpire(t *testing.T) {
	tier.Set(t, tier.CI)
	t.Parallel()
	source := metaetcdtest.Plain(t, metaetcdtest.WithUnsafeNoFsync()).Client(t)
	cluster := metaetcdtest.New(t, 1, metaetcdtest.WithUnsafeNoFsync())
	// For longer than the import may take, one lease expires every half second.
	const seconds = 90
	s := &script{steps: []step{{"press Enter", func() {
		for half := range 2 {
			for ttl := int64(1); ttl <= seconds; ttl++ {
				l, err := source.Grant(t.Context(), ttl)
				require.NoError(t, err)
				apply(t, source, clientv3.OpPut(fmt.Sprintf("/%d/%d", ttl, half), "", clientv3.WithLease(l.ID)))
			}
			time.Sleep(500 * time.Millisecond)
		}
		<-source.Watch(t.Context(), "/", clientv3.WithPrefix(), clientv3.WithFilterPut())
	}}}}
	s.run(t, importer.Config{Source: source, Target: cluster.Config(), CutOver: closed()})
	cli := cluster.Client(t)
	require.Contains(t, pairs(t, cli, 0), fmt.Sprintf("/%d/0", seconds))
	expired := <-cli.Watch(t.Context(), "/", clientv3.WithPrefix())
	require.Equal(t, clientv3.EventTypeDelete, expired.Events[0].Type)
}

// A client that deletes the keys of a live lease is still writing.
func TestCutOverWaitsForDeletesOfLeasedKeys(t *testing.T) {
	t.Parallel()
	source := metaetcdtest.Plain(t, metaetcdtest.WithUnsafeNoFsync()).Client(t)
	cluster := metaetcdtest.New(t, 1, metaetcdtest.WithUnsafeNoFsync())
	const id, jobs = 7, 15
	grant(t, source, id, 600)
	for i := range jobs {
		apply(t, source, clientv3.OpPut(key(i), "", clientv3.WithLease(id)))
	}
	var worker sync.WaitGroup
	s := &script{steps: []step{{"cutting over", func() {
		worker.Go(func() {
			for i := range jobs {
				time.Sleep(100 * time.Millisecond)
				_, err := source.Delete(t.Context(), key(i))
				assert.NoError(t, err)
			}
		})
	}}}}
	s.run(t, importer.Config{Source: source, Target: cluster.Config(), CutOver: closed()})
	worker.Wait()
	require.Empty(t, pairs(t, cluster.Client(t), 0))
}

// The importer does not trust a watch that omits events, and says why it compares again.
func TestDoubtsAreExplained(t *testing.T) {
	t.Parallel()
	put := clientv3.OpPut
	partly := clientv3.OpTxn(nil, []clientv3.Op{put("/seen", ""), put("/hidden/new", "")}, nil)
	for name, c := range map[string]struct {
		ops  []clientv3.Op
		says []string
	}{
		"a revision is missing": {
			[]clientv3.Op{put("/hidden/new", ""), put("/seen", "")},
			[]string{"no event for revision 2: comparing all keys", "copying the rest", "press Enter", "as many keys as the source"},
		},
		"a part of a revision is missing": {
			[]clientv3.Op{partly},
			[]string{"press Enter", "the numbers of keys at revision 2 differ by 1", "copying the rest"},
		},
		"a revision changes nothing that lasts": {
			[]clientv3.Op{put("/hidden/new", ""), clientv3.OpDelete("/hidden/new"), put("/seen", "")},
			[]string{"the source may skip revisions", "press Enter"},
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			source, cluster := lyingSource(t), metaetcdtest.New(t, 1, metaetcdtest.WithUnsafeNoFsync())
			s := &script{steps: []step{{"verified", func() { apply(t, source, c.ops...) }}}}
			for _, text := range c.says {
				s.steps = append(s.steps, step{text, func() {}})
			}
			s.run(t, importer.Config{Source: source, Target: cluster.Config(), CutOver: closed()})
			require.Equal(t, pairs(t, source, 0), pairs(t, cluster.Client(t), 0))
		})
	}
}
