package lease

import (
	"context"
	"fmt"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
)

// No delete returns, so the counts are those of the reaps that run at once.
func TestSmallLeasesAreReapedTogetherAndPassLargeOnes(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const large, small = maxConcurrentReaps + 5, 200
		w := newLeaseHarness(t, 2)
		var deleting atomic.Int64
		l := w.open(nil, func(cfg *Config) {
			cfg.Delete = func(ctx context.Context, _ []Attached) (int64, error) {
				deleting.Add(1)
				<-ctx.Done()
				return 0, ctx.Err()
			}
		})
		l.Run()
		expire := func(leases, keys int) {
			for range leases {
				id, _, err := l.Grant(t.Context(), 0, 3600)
				require.NoError(t, err)
				for i := range keys {
					w.attach(i%2, fmt.Sprint(id, "/", i), id)
				}
				rec, _ := l.Cache().Live(id)
				w.timers.expire(rec.Grant)
			}
			time.Sleep(2 * reconcileInterval)
		}
		expire(large, smallLeaseKeys+1)
		require.EqualValues(t, maxConcurrentReaps, deleting.Swap(0))
		expire(small, 1)
		require.EqualValues(t, small, deleting.Load())
	})
}
