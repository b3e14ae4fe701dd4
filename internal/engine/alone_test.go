package engine_test

import (
	"context"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/metaetcd/metaetcd/internal/engine"
	"github.com/metaetcd/metaetcd/internal/testutil/fakemeta"
)

// holdsWithin reads and writes through e, and reports whether it holds the clock
// before d has passed.
func holdsWithin(t *testing.T, e *engine.Engine, key string, d time.Duration) bool {
	for began := time.Now(); time.Since(began) < d; time.Sleep(10 * time.Millisecond) {
		fakemeta.Put(t, e, key, "v")
		fakemeta.Get(t, e, key)
		if held, _ := e.Clock.Held(); held {
			return true
		}
	}
	return false
}

// The busy one of two processes dies together with a member. The other one, and a
// new one, still write to the remaining member.
func TestProcessAndMemberFailTogether(t *testing.T) {
	for name, busyFor := range map[string]time.Duration{"as the other has just started": 0, "later": 2 * time.Second} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				c := fakemeta.New(t, 2)
				c.Register = true
				var gate fakemeta.Gate
				busy, key := c.OpenWithGate(&gate), c.Key(0, 0)
				require.True(t, holdsWithin(t, busy, key, time.Minute))
				idle := c.Open()
				require.False(t, holdsWithin(t, busy, key, busyFor))
				defer gate.Freeze(nil)()
				c.Members[1].SetDown(true)

				ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
				defer cancel()
				started, err := c.TryOpen(ctx, nil)
				require.NoError(t, err)
				for _, e := range []*engine.Engine{idle, started} {
					_, err := e.Writes.Put(ctx, &pb.PutRequest{Key: []byte(key)})
					require.NoError(t, err)
				}
			})
		})
	}
}

func TestLastProcessHoldsTheClock(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := fakemeta.New(t, 2)
		c.Register = true
		stays, leaves := c.Open(), c.Open()
		require.False(t, holdsWithin(t, stays, c.Key(0, 0), time.Second))
		leaves.Process.Close()
		require.True(t, holdsWithin(t, stays, c.Key(0, 0), time.Second))
	})
}
