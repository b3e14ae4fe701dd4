package engine_test

import (
	"context"
	"errors"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	"github.com/metaetcd/metaetcd"
	"github.com/metaetcd/metaetcd/internal/admin/replace"
	"github.com/metaetcd/metaetcd/internal/testutil/etcdfake"
	"github.com/metaetcd/metaetcd/internal/testutil/tier"
)

// The coordinator and the home are lost together. The run that replaces both dies
// before every fifth of its writes, or before each at night, and is repeated.
func TestReplaceCoordinatorWithAMember(t *testing.T) {
	tier.Set(t, tier.CI)
	stride := tier.Size(int32(5), 1)
	for writes, finished := int32(0), false; !finished && !t.Failed(); writes += stride {
		onSite(t, func(t *testing.T, s *site) {
			ours := s.newPair("ours", 1)
			cli := ours.open()
			lease, last := s.leasedKey(cli), s.put(cli, "a/k", "lost")
			events := s.watch(cli, "b/w", last)
			ours.lose("a")
			ours.lose("c")
			s.start(7, "new-a")
			s.start(200, "new-c")
			run := func(ctx context.Context, coordinator string, opts ...grpc.DialOption) error {
				r := onto("a", "new-a")
				r.opts = opts
				cfg := ours.replaceConfig(r)
				cfg.Coordinator, cfg.NewCoordinator = s.clientWith(coordinator, opts...), true
				both, err := replace.Prepare(ctx, cfg)
				if err == nil {
					err = both.Claim(ctx)
				}
				if err == nil {
					_, err = both.Commit(ctx, 0)
				}
				return err
			}
			if writes == 0 {
				_, err := ours.replaceCoordinator("new-c")
				require.ErrorContains(t, err, "member replace --new-coordinator")
				s.start(100, "twin")
				require.ErrorIs(t, run(s.within(time.Minute), "twin"), metaetcd.ErrSameCluster)
				require.ErrorIs(t, run(s.within(time.Minute), "ours-b0"), metaetcd.ErrNotEmpty)
			}
			ctx, kill := context.WithCancel(s.within(time.Minute))
			defer kill()
			var sent atomic.Int32
			err := run(ctx, "new-c", onUnary(func(req proto.Message, send func() error) error {
				if _, txn := req.(*pb.TxnRequest); txn && etcdfake.Writes(req) && sent.Add(1) > writes {
					kill()
				}
				if ctx.Err() != nil {
					return ctx.Err()
				}
				return send()
			}))
			if finished = ctx.Err() == nil; finished {
				require.NoError(t, err)
			} else if err := run(s.within(time.Minute), "new-c"); !errors.Is(err, replace.ErrIntact) {
				require.NoError(t, err, "after %d writes", writes)
			}
			s.requireWhole(last, cli, ours.open())
			s.requireAlive(cli, lease)
			s.requireAbsent(cli, "a/k")
			s.requireEvents(events, []int64{s.put(cli, "b/w", "v")})
		})
	}
}

// The coordinator is replaced between the checks of a member's replacement and its
// commit, which must not go on with the old one.
func TestReplacedCoordinatorStopsAMembersReplacement(t *testing.T) {
	onSite(t, func(t *testing.T, s *site) {
		ours := s.newPair("ours", 1)
		cli := ours.open()
		last := s.put(cli, "a/k", "v")
		s.start(7, "new-a")
		s.start(200, "new-c")
		ours.lose("a")
		run, err := ours.load(s.within(time.Minute), onto("a", "new-a"))
		require.NoError(t, err)
		s.Point("ours-a0:2379", ours.a)
		_, err = ours.replaceCoordinator("new-c")
		require.NoError(t, err)
		_, err = run.Commit(s.within(time.Minute), 0)
		require.ErrorContains(t, err, "metaetcd coordinator replace")
		s.requireValue(cli, "a/k", "v")
		s.requireWhole(last, cli)
	})
}
