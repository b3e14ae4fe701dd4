package freeze_test

import (
	"context"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	"go.uber.org/zap"
	"google.golang.org/protobuf/proto"

	"github.com/metaetcd/metaetcd/internal/admin/freeze"
	"github.com/metaetcd/metaetcd/internal/clock"
	"github.com/metaetcd/metaetcd/internal/cluster/damage"
	"github.com/metaetcd/metaetcd/internal/etcd/request"
	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/syncutil"
	"github.com/metaetcd/metaetcd/internal/testutil/etcdfake"
	"github.com/metaetcd/metaetcd/internal/testutil/fakemeta"
)

// idle returns a meta cluster of two members whose only process has written and closed.
func idle(t *testing.T, beforeWrite func(*fakemeta.Cluster)) *fakemeta.Cluster {
	c := fakemeta.New(t, 2)
	e := c.Open()
	beforeWrite(c)
	fakemeta.Put(t, e, c.Key(1, 0), "v")
	e.Process.Close()
	return c
}

// naming returns a change of the first version that only records a name, as the
// coordinator's endpoint.
func naming(t *testing.T, c *fakemeta.Cluster, name string, via etcdfake.Interceptor) freeze.Change {
	first, err := format.ParseTopology(c.Members[0].Get(format.KeyTopology))
	require.NoError(t, err)
	next := func(_ int64, b format.Boundary) (format.TopologyRecord, error) {
		return first.AfterSuccession(first.CoordinatorID, []string{name}, nil, b), nil
	}
	named := freeze.Change{Topology: first, Coordinator: c.Coordinator.Client(via), Logger: zap.NewNop(), Next: next}
	for i, m := range c.Members {
		named.Members = append(named.Members, clock.Member{Name: fakemeta.Name(i), KV: m.Client(via)})
	}
	return named
}

// The first freezer sleeps before each of its requests in turn, while a second one runs.
func TestOnlyOneOfTwoFreezersCommits(t *testing.T) {
	for at, slept := int32(1), true; slept && !t.Failed(); at++ {
		synctest.Test(t, func(t *testing.T) {
			c := idle(t, func(*fakemeta.Cluster) {})
			second, errs := naming(t, c, "second", nil), map[string]error{}
			var sent atomic.Int32
			var secondErr error
			first := naming(t, c, "first", func(_ context.Context, _ proto.Message, do func() (proto.Message, error)) (proto.Message, error) {
				if sent.Add(1) == at {
					_, secondErr = freeze.Commit(t.Context(), second)
				}
				return do()
			})
			_, errs["first"] = freeze.Commit(t.Context(), first)
			if slept = sent.Load() >= at; slept {
				errs["second"] = secondErr
			}
			stored, err := format.ParseTopology(c.Members[0].Get(format.KeyTopology))
			require.NoError(t, err)
			require.EqualValues(t, 2, stored.Version(), "request %d: %v", at, errs)
			for name, err := range errs {
				require.Equal(t, name == stored.CoordinatorEndpoints()[0], err == nil, "request %d: %v", at, errs)
			}
		})
	}
}

// A replacement that has frozen a member may have dropped a decision there.
func TestNoVersionCommitsOnceAnyMemberHasLeftTheFreeze(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := idle(t, func(*fakemeta.Cluster) {})
		change := naming(t, c, "new", nil)
		require.Equal(t, change.Members[0].Name, change.Topology.Home())
		change.Frozen = func(ctx context.Context, epoch int64) error {
			later := format.FreezeEpoch(format.NextEpoch(epoch))
			_, err := change.Members[1].KV.Txn(ctx, request.Only(request.Set(format.KeyFence, format.Pair(later, 0))))
			return err
		}
		before := c.Members[0].Get(format.KeyTopology)
		_, err := freeze.Commit(t.Context(), change)
		require.ErrorIs(t, err, clock.ErrOvertaken)
		require.Equal(t, before, c.Members[0].Get(format.KeyTopology))
	})
}

func TestNoFreezeBeginsBesideAMemberThatHasGoneBack(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var saved etcdfake.Snapshot
		c := idle(t, func(c *fakemeta.Cluster) { saved = c.Members[1].Save() })
		c.Members[1].Restore(saved)
		c.Coordinator.Wipe()
		before := c.Members[1].Revision()
		done, err := freeze.Commit(t.Context(), naming(t, c, "new", nil))
		var d *damage.Error
		require.ErrorAs(t, err, &d)
		require.Equal(t, damage.GoneBack, d.Kind)
		require.False(t, done.Frozen)
		require.Equal(t, before, c.Members[1].Revision())
	})
}

// The copies went back with the members, so only the coordinator knows.
func TestSlowCoordinatorStillWitnesses(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var saved []etcdfake.Snapshot
		c := idle(t, func(c *fakemeta.Cluster) { saved = []etcdfake.Snapshot{c.Members[0].Save(), c.Members[1].Save()} })
		for i, m := range c.Members {
			m.Restore(saved[i])
		}
		slow := naming(t, c, "new", nil)
		var sent atomic.Int32
		slow.Coordinator = c.Coordinator.Client(func(ctx context.Context, _ proto.Message, do func() (proto.Message, error)) (proto.Message, error) {
			if sent.Add(1) == 1 && syncutil.Pause(ctx, 5*time.Second) != nil {
				return nil, ctx.Err()
			}
			return do()
		})
		_, err := freeze.Commit(t.Context(), slow)
		var d *damage.Error
		require.ErrorAs(t, err, &d)
		require.Equal(t, damage.GoneBack, d.Kind)
	})
}

// A member hangs from each of its requests on in turn.
func TestCommitEndsBesideAMemberThatHangs(t *testing.T) {
	for at, hung := int32(1), true; hung && !t.Failed(); at++ {
		synctest.Test(t, func(t *testing.T) {
			c := idle(t, func(*fakemeta.Cluster) {})
			hanging := naming(t, c, "new", nil)
			var sent atomic.Int32
			hanging.Members[1].KV = c.Members[1].Client(func(ctx context.Context, _ proto.Message, do func() (proto.Message, error)) (proto.Message, error) {
				if sent.Add(1) < at {
					return do()
				}
				<-ctx.Done()
				return nil, ctx.Err()
			})
			ctx, cancel := context.WithTimeout(t.Context(), time.Hour)
			defer cancel()
			_, err := freeze.Commit(ctx, hanging)
			require.NoError(t, ctx.Err(), "request %d", at)
			if hung = sent.Load() >= at; !hung {
				require.NoError(t, err)
			}
		})
	}
}
