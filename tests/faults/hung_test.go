package faults

import (
	"context"
	"fmt"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/metaetcd/metaetcd/internal/testutil/tier"
	"github.com/metaetcd/metaetcd/metaetcdtest"
	"github.com/metaetcd/metaetcd/tests/internal/clockaudit"
	"github.com/metaetcd/metaetcd/tests/internal/workload"
)

// hungFor is below the timeout of a request to the hung server: 10 s on the
// coordinator, and the caller's deadline on a member. It leaves a busy machine
// time for an election.
const hungFor = 9 * time.Second

// TestCoordinatorServerHangs checks that requests succeed while each of the
// coordinator's three servers, including the leader, stops responding to
// clients in turn.
func TestCoordinatorServerHangs(t *testing.T) {
	tier.Set(t, tier.CI)
	c := clockaudit.Follow(t, metaetcdtest.New(t, 1, metaetcdtest.WithUnsafeNoFsync(), metaetcdtest.WithCoordinatorServers(3)))
	cli := c.Client(t)
	for i := range 3 {
		c.Coordinator.CutServer(i)
		for n := range 12 {
			within(t, hungFor, func(ctx context.Context) error {
				_, err := cli.Put(ctx, fmt.Sprint("k", n), "v")
				return err
			})
			within(t, hungFor, func(ctx context.Context) error {
				_, err := cli.Get(ctx, "k", clientv3.WithPrefix())
				return err
			})
		}
		c.Coordinator.HealServer(i)
	}
}

// TestMemberServerHangs checks that reads succeed while each of a member's
// three servers stops responding to clients in turn, even the one that served
// the watch stream.
func TestMemberServerHangs(t *testing.T) {
	tier.Set(t, tier.CI)
	c := clockaudit.Follow(t, metaetcdtest.New(t, 1, metaetcdtest.WithUnsafeNoFsync(), metaetcdtest.WithServers(3)))
	cli := c.Client(t)
	for i := range 3 {
		_, err := cli.Put(t.Context(), "k", "v")
		require.NoError(t, err)
		c.Members[0].CutServer(i)
		for range 6 {
			within(t, 2*hungFor, func(ctx context.Context) error {
				_, err := cli.Get(ctx, "k")
				return err
			})
			within(t, 2*hungFor, func(ctx context.Context) error {
				_, err := cli.Get(ctx, "k", clientv3.WithPrefix())
				return err
			})
		}
		c.Members[0].HealServer(i)
	}
}

// within requires that a request succeeds in less than d.
func within(t *testing.T, d time.Duration, request func(ctx context.Context) error) {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), workload.Timeout)
	defer cancel()
	start := time.Now()
	require.NoError(t, request(ctx))
	require.Less(t, time.Since(start), d)
}
