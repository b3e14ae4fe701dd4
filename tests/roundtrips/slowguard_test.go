package roundtrips

import (
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"

	"github.com/metaetcd/metaetcd/internal/testutil/tier"
)

// Eight workers write to a healthy member, guarded by a key on a slow one.
func TestReadsBesideWritesWithASlowGuard(t *testing.T) {
	tier.Set(t, tier.CI)
	synctest.Test(t, func(t *testing.T) {
		w := newWorld(t, 2)
		guard, key := byRevision(w), w.keyOn(0)
		w.put(1, key)
		for _, slow := range tier.Size([]int64{6}, []int64{6, 25, 100}) {
			w.members[1].commitTrips.Store(slow)
			var gets cost
			var reader sync.WaitGroup
			reader.Go(func() {
				time.Sleep(time.Duration(10*slow) * roundTrip)
				gets = w.together(1, 200, func(int) { w.get(1, key) })
			})
			writes := w.together(8, 200, func(int) { w.putAll([]string{w.keyOn(0)}, guard) })
			reader.Wait()
			t.Logf("a commit takes %d round trips, a get %.1f, and a guarded put %.1f", slow+1, gets.trips, writes.trips)
			assert.LessOrEqual(t, gets.trips, 2.5)
			assert.LessOrEqual(t, writes.trips, float64(5*(slow+1)))
		}

		w.members[1].commitTrips.Store(0)
		time.Sleep(5 * time.Second)
		assert.LessOrEqual(t, guardedPut(w).commits, 2.0, "the writes still take locks")
	})
}
