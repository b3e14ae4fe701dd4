package roundtrips

import (
	"fmt"
	"testing"
	"testing/synctest"

	"github.com/stretchr/testify/assert"

	"github.com/metaetcd/metaetcd/internal/testutil/tier"
)

// maxSwapSlowdown is how many times etcd's time contended compare-and-swaps may take.
const maxSwapSlowdown = 8

// contendedLoad is a load that runs on a plain etcd and on a meta cluster.
type contendedLoad struct {
	name string
	run  func(*world) cost
}

func (l swapLoad) named() contendedLoad { return contendedLoad{fmt.Sprintf("%+v", l), l.run} }

func stmLoad(callers, processes int) contendedLoad {
	name := fmt.Sprintf("STM, %d callers in %d processes", callers, processes)
	return contendedLoad{name, func(w *world) cost { return w.stmIncrements(callers, processes) }}
}

func checkAgainstEtcd(t *testing.T, loads ...contendedLoad) {
	synctest.Test(t, func(t *testing.T) {
		plain, meta := newWorld(t, 0), newWorld(t, 3)
		for _, l := range loads {
			meta.writeEverywhere()
			theirs, ours := l.run(plain), l.run(meta)
			t.Logf("%.1f times etcd: %.0f round trips against %.0f, %.1f Raft entries each: %s",
				ours.trips/theirs.trips, ours.trips, theirs.trips, ours.commits, l.name)
			assert.LessOrEqual(t, ours.trips, maxSwapSlowdown*theirs.trips, l.name)
		}
	})
}

func TestContendedSwaps(t *testing.T) {
	tier.Set(t, tier.CI)
	checkAgainstEtcd(t,
		swapLoad{callers: 40, processes: 1, counters: 1, target: swapByValue, leader: noKey, ownKey: noKey}.named(),
		swapLoad{callers: 40, processes: 1, counters: 1, target: swapByRevision, leader: noKey, ownKey: noKey}.named(),
		swapLoad{callers: 30, processes: 1, counters: 1, target: swapByRevision, leader: onOtherMember, leadersValue: true, ownKey: noKey}.named(),
		stmLoad(30, 1), stmLoad(20, 3),
	)
}

func TestCallersThatGiveUpAfterTenSwaps(t *testing.T) {
	tier.Set(t, tier.CI)
	synctest.Test(t, func(t *testing.T) {
		callers := 200
		theirs, ours := newWorld(t, 0).ringUpdates(callers), newWorld(t, 3).ringUpdates(callers)
		t.Logf("of %d callers, %d give up, and on etcd %d", callers, ours, theirs)
		assert.LessOrEqual(t, ours, theirs)
	})
}

func TestEveryKindOfContendedSwap(t *testing.T) {
	tier.Set(t, tier.Long)
	for _, target := range []swapTarget{swapByRevision, swapByVersion, swapByValue, swapByCreation} {
		for _, processes := range []int{1, 3} {
			for _, counters := range []int{1, 4} {
				t.Run(fmt.Sprintf("%s,processes=%d,counters=%d", target, processes, counters), func(t *testing.T) {
					checkAgainstEtcd(t, variantsOf(swapLoad{callers: 20, processes: processes, counters: counters, target: target})...)
				})
			}
		}
	}
}

// variantsOf returns a load with each combination of a leader's key, an own key and an else branch.
func variantsOf(l swapLoad) (loads []contendedLoad) {
	placements := []placement{noKey, onSameMember, onOtherMember}
	for _, l.leader = range placements {
		for _, l.leadersValue = range []bool{false, true} {
			if l.leadersValue && l.leader == noKey {
				continue
			}
			for _, l.ownKey = range placements {
				for _, l.elseGet = range []bool{false, true} {
					loads = append(loads, l.named())
				}
			}
		}
	}
	return loads
}
