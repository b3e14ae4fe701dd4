package roundtrips

import (
	"fmt"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/metaetcd/metaetcd"
	"github.com/metaetcd/metaetcd/internal/kv/commit"
	"github.com/metaetcd/metaetcd/internal/testutil/tier"
	"github.com/metaetcd/metaetcd/tests/internal/clienttest"
)

// laggingCommit is 75 round trips of a lagging world, and below MemberTimeout.
const laggingCommit = 1500 * time.Millisecond

// newLaggingWorld has three members, for the prefixes /slow/, /quick/ and /other/. The order of
// the first two matters, because transactions lock members in the order of their names.
func newLaggingWorld(t *testing.T, slow int) *world {
	w := newDistantWorld(t, 3, 20*time.Millisecond, func(cfg *metaetcd.Config) {
		cfg.Placement = []metaetcd.Rule{
			{Prefix: "/slow/", Members: []string{memberName(slow)}},
			{Prefix: "/quick/", Members: []string{memberName(1 - slow)}},
			{Prefix: "/other/", Members: []string{memberName(2)}},
		}
	})
	w.putAll([]string{"/slow/key", "/quick/key"})
	w.slowDown(laggingCommit, slow)
	return w
}

// guardedBy returns a transaction that locks a key which it only compares. It compares too many
// keys of that member to try without locks first.
func guardedBy(key string, ops ...clientv3.Op) clientv3.Op {
	guards := []clientv3.Cmp{clientv3.Compare(clientv3.Version(key), ">", 0)}
	for i := range commit.MaxPremises {
		guards = append(guards, clientv3.Compare(clientv3.Version(fmt.Sprint(key, i)), "=", 0))
	}
	return clientv3.OpTxn(guards, ops, nil)
}

// putAndDeleteRange returns a transaction's operations that lock the whole member of a prefix.
func putAndDeleteRange(prefix string) []clientv3.Op {
	return []clientv3.Op{clientv3.OpPut(prefix+"put", "v"), clientv3.OpDelete(prefix+"range/", clientv3.WithPrefix())}
}

// putQuickKeys locks /quick/key, and needs only quick members.
var putQuickKeys = clientv3.OpTxn(nil, []clientv3.Op{clientv3.OpPut("/quick/key", "v"), clientv3.OpPut("/other/key", "v")}, nil)

// Three processes repeat a transaction that needs a slow member and locks /quick/key. If each held
// that lock while it waited for the slow member, they would pass it on without a gap.
func TestASlowMemberKeepsNoLockOnAQuickOne(t *testing.T) {
	tier.Set(t, tier.CI)
	loads := map[string]clientv3.Op{
		"writes the slow member":   guardedBy("/quick/key", putAndDeleteRange("/slow/")...),
		"compares the slow member": guardedBy("/slow/key", putAndDeleteRange("/quick/")...),
		"puts on the slow member":  guardedBy("/quick/key", clientv3.OpPut("/slow/put", "v")),
		"writes both members":      guardedBy("/quick/key", clientv3.OpPut("/slow/put", "v"), clientv3.OpPut("/quick/put", "v")),
	}
	for name, load := range loads {
		for slow := range 2 {
			t.Run(fmt.Sprint(name, " ", memberName(slow)), func(t *testing.T) {
				synctest.Test(t, func(t *testing.T) {
					w := newLaggingWorld(t, slow)
					for p, process := range w.p {
						_, err := process.Do(w.ctx, load) // It learns that the member is slow.
						require.NoError(t, err)
						w.repeatIn(p, load)
						w.repeatIn(p, load)
					}
					var longest time.Duration
					for end := time.Now().Add(4 * laggingCommit); time.Now().Before(end); time.Sleep(laggingCommit / 10) {
						for _, op := range []clientv3.Op{clientv3.OpPut("/quick/key", "v"), putQuickKeys} {
							began := time.Now()
							_, err := w.p[0].Do(clienttest.Within(t, 10*laggingCommit), op)
							require.NoError(t, err)
							longest = max(longest, time.Since(began))
						}
					}
					assert.Less(t, longest, laggingCommit, "the longest write on quick members")
				})
			})
		}
	}
}

// A transaction that has locked a slow member must not start again each time that it finds a lock
// on a quick member, where other transactions follow each other without a gap.
func TestASlowTransactionGetsABusyLock(t *testing.T) {
	tier.Set(t, tier.CI)
	synctest.Test(t, func(t *testing.T) {
		w := newLaggingWorld(t, 1)
		for p := range 2 {
			w.repeatIn(p, putQuickKeys)
			w.repeatIn(p, guardedBy("/quick/key", putAndDeleteRange("/other/")...))
		}
		write := guardedBy("/quick/key", putAndDeleteRange("/slow/")...)
		_, err := w.p[2].Do(w.ctx, write) // The process learns that the member is slow.
		require.NoError(t, err)
		const writes = 5
		began := time.Now()
		for range writes {
			_, err := w.p[2].Do(w.ctx, write)
			require.NoError(t, err)
		}
		commits := float64(time.Since(began)) / float64(laggingCommit) / writes
		assert.LessOrEqual(t, commits, 3.0, "commits of the slow member: one attempt takes two")
	})
}
