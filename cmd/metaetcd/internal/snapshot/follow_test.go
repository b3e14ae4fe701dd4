package snapshot_test

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/metaetcd/metaetcd"
	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/auth/authstate"
	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/cutover"
	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/snapshot"
	"github.com/metaetcd/metaetcd/internal/service"
	"github.com/metaetcd/metaetcd/internal/testutil/tier"
	"github.com/metaetcd/metaetcd/metaetcdtest"
)

// afterCutOver begins the first line that Follow prints once the file takes no more events.
const afterCutOver = "MB checksummed"

func newSmallCluster(t *testing.T) (*metaetcdtest.Cluster, *metaetcd.Client) {
	cluster := metaetcdtest.New(t, 2, metaetcdtest.WithUnsafeNoFsync())
	return cluster, cluster.Client(t)
}

func put(t *testing.T, cli *metaetcd.Client, key, value string, opts ...clientv3.OpOption) int64 {
	t.Helper()
	resp, err := cli.Put(t.Context(), key, value, opts...)
	require.NoError(t, err)
	return resp.Header.Revision
}

// requireSameKeys checks that a file has the current keys of cli.
func requireSameKeys(t *testing.T, cli *metaetcd.Client, path string) {
	t.Helper()
	want, err := cli.Get(t.Context(), "/", clientv3.WithPrefix())
	require.NoError(t, err)
	got, err := restore(t, path, false).Get(t.Context(), "/", clientv3.WithPrefix())
	require.NoError(t, err)
	require.Equal(t, text(want.Kvs), text(got.Kvs))
	require.GreaterOrEqual(t, got.Header.Revision, want.Header.Revision)
}

// Writes during the scan and after the signal are saved. Without leases, a watcher continues
// on the restored etcd where it has stopped.
func TestFollowWaitsForTheWriters(t *testing.T) {
	t.Parallel()
	_, cli := newSmallCluster(t)
	for _, key := range []string{"/kept", "/changed", "/deleted"} {
		put(t, cli, key, "old")
	}
	changeWhatWasRead := afterEachPage(cli, func(ctx context.Context) error {
		_, err := cli.Txn(ctx).Then(clientv3.OpPut("/changed", "new"), clientv3.OpDelete("/deleted")).Commit()
		return err
	})
	f := startFollowing(t, disturbed{Client: cli, Scanner: changeWhatWasRead}, func(line string) {
		if strings.Contains(line, cutover.CuttingMessage) {
			_, err := cli.Put(t.Context(), "/last", "")
			assert.NoError(t, err)
		}
	})
	f.awaitReady(t)
	require.NoError(t, f.cutOver(t))
	require.Equal(t, []string{f.path}, f.files(t))
	require.NotContains(t, f.String(), "again")
	requireSameKeys(t, cli, f.path)

	last, err := cli.Revision(t.Context())
	require.NoError(t, err)
	plain := startEtcd(t, f.path)
	watch := plain.Watch(bounded(t), "/next", clientv3.WithRev(last+1))
	_, err = plain.Put(t.Context(), "/next", "")
	require.NoError(t, err)
	resp := <-watch
	require.NoError(t, resp.Err())
	require.Equal(t, last+1, resp.Events[0].Kv.ModRevision)
}

func TestFollowFailsAtAWriteAfterTheCutOver(t *testing.T) {
	t.Parallel()
	for want, write := range map[string]func(context.Context, *metaetcd.Client) error{
		`PUT of the key "/late"`: func(ctx context.Context, cli *metaetcd.Client) error {
			_, err := cli.Put(ctx, "/late", "")
			return err
		},
		`DELETE of the key "/leased"`: func(ctx context.Context, cli *metaetcd.Client) error {
			_, err := cli.Delete(ctx, "/leased")
			return err
		},
		`DELETE of the key "/leased" at`: func(ctx context.Context, cli *metaetcd.Client) error {
			leased, err := cli.Get(ctx, "/leased")
			if err == nil {
				_, err = cli.Revoke(ctx, clientv3.LeaseID(leased.Kvs[0].Lease))
			}
			return err
		},
		"was granted": func(ctx context.Context, cli *metaetcd.Client) error {
			_, err := cli.Grant(ctx, 600)
			return err
		},
		"users or roles were changed": func(ctx context.Context, cli *metaetcd.Client) error {
			encoded, err := (&authstate.State{Revision: 2}).Encode()
			if err == nil {
				_, err = service.AuthOf(cli).Swap(ctx, 0, encoded)
			}
			return err
		},
	} {
		t.Run(want, func(t *testing.T) {
			t.Parallel()
			_, cli := newSmallCluster(t)
			lease, err := cli.Grant(t.Context(), 600)
			require.NoError(t, err)
			put(t, cli, "/leased", "", clientv3.WithLease(lease.ID))
			f := startFollowing(t, cli, func(line string) {
				if strings.HasPrefix(line, afterCutOver) {
					assert.NoError(t, write(t.Context(), cli))
				}
			})
			require.ErrorContains(t, f.cutOver(t), want)
			require.Empty(t, f.files(t))
		})
	}
}

// aboutToExpire is a meta cluster whose leases all seem about to expire.
type aboutToExpire struct{ *metaetcd.Client }

func (aboutToExpire) TimeToLive(context.Context, clientv3.LeaseID, ...clientv3.LeaseOption) (*clientv3.LeaseTimeToLiveResponse, error) {
	return &clientv3.LeaseTimeToLiveResponse{GrantedTTL: 600}, nil
}

// Workers close their sessions one after another, for longer than the idle time. None of
// their locks is saved, whether their leases are read before or during the cutover.
func TestFollowWaitsForRevocations(t *testing.T) {
	t.Parallel()
	for _, ttl := range []int64{60, 3600} {
		t.Run(fmt.Sprint(ttl), func(t *testing.T) {
			t.Parallel()
			_, cli := newSmallCluster(t)
			var leases []clientv3.LeaseID
			for i := range 20 {
				lease, err := cli.Grant(t.Context(), ttl)
				require.NoError(t, err)
				put(t, cli, fmt.Sprint("/locks/", i), "", clientv3.WithLease(lease.ID))
				leases = append(leases, lease.ID)
			}
			var workers sync.WaitGroup
			f := startFollowing(t, cli, func(line string) {
				if !strings.Contains(line, cutover.CuttingMessage) {
					return
				}
				workers.Go(func() {
					for _, id := range leases {
						time.Sleep(100 * time.Millisecond)
						_, err := cli.Revoke(t.Context(), id)
						assert.NoError(t, err)
					}
				})
			})
			err := f.cutOver(t)
			workers.Wait()
			require.NoError(t, err)
			requireSameKeys(t, cli, f.path)
		})
	}
}

// Leases keep expiring after the writers have stopped. That neither delays nor fails the
// cutover, and the meta cluster's revision stays below the file's.
func TestFollowCutsOverWhileLeasesEnd(t *testing.T) {
	t.Parallel()
	_, cli := newSmallCluster(t)
	leases := make(chan clientv3.LeaseID, 2)
	for i := range cap(leases) {
		lease, err := cli.Grant(t.Context(), 600)
		require.NoError(t, err)
		put(t, cli, fmt.Sprint("/", i), "", clientv3.WithLease(lease.ID))
		leases <- lease.ID
	}
	f := startFollowing(t, aboutToExpire{cli}, func(line string) {
		if strings.Contains(line, cutover.CuttingMessage) || strings.HasPrefix(line, afterCutOver) {
			_, err := cli.Revoke(t.Context(), <-leases)
			assert.NoError(t, err)
		}
	})
	require.NoError(t, f.cutOver(t))
	got, err := restore(t, f.path, false).Get(t.Context(), "/", clientv3.WithPrefix())
	require.NoError(t, err)
	require.Len(t, got.Kvs, 1)
	current, err := cli.Revision(t.Context())
	require.NoError(t, err)
	require.Greater(t, got.Header.Revision, current)
}

// Follow starts over if its watch is cancelled, skips a billion revisions, or lacks an event.
func TestFollowStartsOver(t *testing.T) {
	t.Parallel()
	drop := func(resp clientv3.WatchResponse) clientv3.WatchResponse {
		resp.Events = resp.Events[1:]
		return resp
	}
	for name, c := range map[string]struct {
		writes  []clientv3.Op
		disturb func(clientv3.WatchResponse) clientv3.WatchResponse // gets the first response with events
		want    string
	}{
		"compaction": {[]clientv3.Op{clientv3.OpPut("/a", "1")}, func(resp clientv3.WatchResponse) clientv3.WatchResponse {
			return clientv3.WatchResponse{Header: &pb.ResponseHeader{}, Canceled: true, CompactRevision: resp.Header.Revision}
		}, "compacted"},
		"recovery": {[]clientv3.Op{clientv3.OpPut("/a", "1")}, func(resp clientv3.WatchResponse) clientv3.WatchResponse {
			return clientv3.WatchResponse{Header: &pb.ResponseHeader{Revision: resp.Header.Revision + 1e9}}
		}, "a recovery has raised the revision"},
		"lost creation": {[]clientv3.Op{clientv3.OpPut("/b", "")}, drop, "has 2 keys, and the file has 1"},
		"lost delete":   {[]clientv3.Op{clientv3.OpDelete("/a")}, drop, "has 0 keys, and the file has 1"},
		"lost update":   {[]clientv3.Op{clientv3.OpPut("/a", "1"), clientv3.OpPut("/a", "2")}, drop, `before the PUT of the key "/a"`},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			_, cli := newSmallCluster(t)
			put(t, cli, "/a", "0")
			var done atomic.Bool
			relay := func(_ context.Context, resp clientv3.WatchResponse) clientv3.WatchResponse {
				if len(resp.Events) > 0 && !done.Swap(true) {
					return c.disturb(resp)
				}
				return resp
			}
			f := startFollowing(t, disturbed{Client: cli, Scanner: service.ScannerOf(cli), relay: relay}, nil)
			f.awaitReady(t)
			for _, op := range c.writes {
				_, err := cli.Do(t.Context(), op)
				require.NoError(t, err)
			}
			require.NoError(t, f.cutOver(t))
			require.Contains(t, f.String(), c.want)
			require.Equal(t, []string{f.path}, f.files(t))
			requireSameKeys(t, cli, f.path)
		})
	}
}

// Follow waits for a member that is down, and says so. It fails if a member is damaged.
func TestFollowAndBrokenMembers(t *testing.T) {
	tier.Set(t, tier.CI)
	t.Parallel()
	cluster, cli := newSmallCluster(t)
	for i := range 20 {
		put(t, cli, fmt.Sprint("/", i), "")
	}
	f := startFollowing(t, impatient{cli}, nil)
	f.awaitReady(t)
	cluster.Members[1].Stop()
	close(f.cut)
	f.await(t, "waiting for the meta cluster")
	require.Contains(t, f.String(), cluster.Members[1].Name())
	cluster.Members[1].Start()
	f.await(t, "Snapshot saved")
	requireSameKeys(t, cli, f.path)

	f = startFollowing(t, impatient{cli}, nil)
	f.awaitReady(t)
	_, err := cluster.Members[1].Client(t).Put(t.Context(), "/foreign", "")
	require.NoError(t, err)
	require.Eventually(t, func() bool { return snapshot.IsDamage(cli.Health(t.Context())) }, hang, poll)
	require.ErrorAs(t, f.cutOver(t), new(*metaetcd.ForeignKeyError))
	require.False(t, slices.Contains(f.files(t), f.path))
}
