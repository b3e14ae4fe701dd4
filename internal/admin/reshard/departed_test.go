package reshard_test

import (
	"context"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/metaetcd/metaetcd"
)

// A process closes the client that it dialed for a member once that member has
// left and its revisions are compacted, and no sooner.
func TestClientsOfDepartedMembersAreClosed(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFleet(t, layout("a"))
		mover := f.open()
		var mu sync.Mutex
		clients := map[string]*clientv3.Client{}
		n, err := f.tryOpen(network(t), func(cfg *metaetcd.Config) {
			clients["a"] = cfg.Members[0].Client
			dial := cfg.Dial
			cfg.Dial = func(ctx context.Context, m metaetcd.MemberInfo) (cli *clientv3.Client, err error) {
				mu.Lock()
				defer mu.Unlock()
				clients[m.Name], err = dial(ctx, m)
				return clients[m.Name], err
			}
		})
		require.NoError(t, err)
		closedAfterAMinute := func() (names []string) {
			time.Sleep(time.Minute)
			mu.Lock()
			defer mu.Unlock()
			for name, cli := range clients {
				if cli.Ctx().Err() != nil {
					names = append(names, name)
				}
			}
			return names
		}

		time.Sleep(time.Second) // n has registered.
		require.NoError(t, mover.reshard(layout("b")))
		past := n.putKey("k")
		require.NoError(t, mover.reshard(layout("c")))
		require.Empty(t, closedAfterAMinute())
		_, err = n.Get(f.bounded(), "k", clientv3.WithRev(past))
		require.NoError(t, err)

		_, err = mover.Compact(f.bounded(), n.putKey("k"))
		require.NoError(t, err)
		require.Equal(t, []string{"b"}, closedAfterAMinute(), "a is the caller's, and c is in use")
		n.putKey("k")
	})
}
