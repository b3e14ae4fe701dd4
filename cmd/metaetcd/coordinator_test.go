package main

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"golang.org/x/sync/errgroup"

	"github.com/metaetcd/metaetcd/internal/testutil/tier"
	"github.com/metaetcd/metaetcd/metaetcdtest"
)

// Three servers write while the coordinator is replaced: first a live one and, at
// night, then a dead one. No configuration changes.
func TestCoordinatorReplace(t *testing.T) {
	tier.Set(t, tier.CI)
	t.Parallel()
	long, servers, leases := tier.AtNight(), 1, 1
	if long {
		servers, leases = 3, 5000
	}
	cluster := metaetcdtest.New(t, 2, metaetcdtest.WithUnsafeNoFsync(), metaetcdtest.WithSecurity(),
		metaetcdtest.WithServers(servers), metaetcdtest.WithCoordinatorServers(servers))
	secure := func(text string) string { return strings.ReplaceAll(text, "http://", "https://") }
	user := cluster.Coordinator.Certificate("metaetcd")
	with := func(args ...string) []string {
		return slices.Concat(args, strings.Fields(secure(strings.Join(flagsOf(cluster), " "))),
			[]string{"--cacert", user.TrustedCAFile, "--cert", user.CertFile, "--key", user.KeyFile})
	}
	var clients []*clientv3.Client
	for range 3 {
		url := startServing(t, with("serve", "--listen-client-urls=http://127.0.0.1:0")...).url
		cli, err := clientv3.New(clientv3.Config{Endpoints: []string{url}, Logger: zap.NewNop()})
		require.NoError(t, err)
		defer cli.Close()
		clients = append(clients, cli)
	}
	ctx := bounded(t)
	var granting errgroup.Group
	granting.SetLimit(100)
	ids := make([]clientv3.LeaseID, leases)
	for i := range ids {
		granting.Go(func() error {
			lease, err := clients[0].Grant(ctx, 600)
			if err == nil {
				ids[i] = lease.ID
				_, err = clients[0].Put(ctx, fmt.Sprint("leased/", i), "v", clientv3.WithLease(lease.ID))
			}
			return err
		})
	}
	require.NoError(t, granting.Wait())
	if long {
		for _, m := range cluster.Members {
			m.Delay(10 * time.Millisecond) // each way
		}
	}

	replace := func(next *metaetcdtest.Node, before func(), want string) {
		first, err := clients[0].Put(ctx, "begin", "v")
		require.NoError(t, err)
		watching, cancel := context.WithCancel(ctx)
		defer cancel()
		events := clients[1].Watch(watching, "w/", clientv3.WithPrefix(), clientv3.WithRev(first.Header.Revision))
		stop := writeFromAll(ctx, t, clients)
		before()
		o := call(t, with("coordinator", "replace", secure(urls(next)), "-w", "table")...)
		require.Zero(t, o.code, o.stderr)
		require.Contains(t, o.stderr, want)
		written, pause := stop()
		t.Logf("the longest write took %v\n%s%s", pause, o.stdout, o.stderr)
		var seen []int64
		for len(seen) < len(written) {
			resp, open := <-events
			require.True(t, open)
			require.NoError(t, resp.Err())
			for _, ev := range resp.Events {
				seen = append(seen, ev.Kv.ModRevision)
			}
		}
		require.Equal(t, written, seen)
		require.IsIncreasing(t, seen)
		for _, cli := range clients {
			_, err := cli.KeepAliveOnce(ctx, ids[0])
			require.NoError(t, err)
			kept, err := cli.Get(ctx, "leased/", clientv3.WithPrefix(), clientv3.WithCountOnly())
			require.NoError(t, err)
			require.EqualValues(t, leases, kept.Count)
		}
	}
	second := cluster.Spare()
	refused := fails(t, with("coordinator", "replace", secure(urls(cluster.Members[1])))...)
	require.Contains(t, refused.stderr, `the new coordinator is not empty: got the member "member-1"`)
	wrong := append(with("status"), "--coordinator="+secure(urls(second)))
	require.Contains(t, fails(t, wrong...).stderr, "metaetcd coordinator replace")
	replace(second, func() {}, "The coordinator is replaced")
	cluster.Coordinator.Stop()
	if long {
		replace(cluster.Spare(), second.Stop, "switch it off")
	}
	for _, command := range [][]string{{"status"}, {"check"}, {"reshard", "status"}} {
		succeed(t, with(command...)...)
	}
}

// writeFromAll has each client write until stop is called, and once more. stop
// returns the sorted revisions, and the duration of the slowest write.
func writeFromAll(ctx context.Context, t *testing.T, clients []*clientv3.Client) (stop func() ([]int64, time.Duration)) {
	var mu sync.Mutex
	var revisions []int64
	var slowest time.Duration
	var writers sync.WaitGroup
	running, cancel := context.WithCancel(ctx)
	for i, cli := range clients {
		writers.Go(func() {
			for n, last := 0, false; !last; n++ {
				last = errors.Is(running.Err(), context.Canceled)
				began := time.Now()
				resp, err := cli.Put(ctx, fmt.Sprint("w/", i, "/", n%10), "v")
				if !assert.NoError(t, err) {
					return
				}
				mu.Lock()
				revisions, slowest = append(revisions, resp.Header.Revision), max(slowest, time.Since(began))
				mu.Unlock()
			}
		})
	}
	t.Cleanup(func() {
		cancel()
		writers.Wait()
	})
	return func() ([]int64, time.Duration) {
		cancel()
		writers.Wait()
		slices.Sort(revisions)
		return revisions, slowest
	}
}
