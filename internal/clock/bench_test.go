package clock_test

import (
	"fmt"
	"sync"
	"testing"
	"time"

	"github.com/metaetcd/metaetcd/internal/testutil/etcdfake"
)

// BenchmarkTake measures batched allocation against an in-memory coordinator
// with up to 0.5 ms of network delay.
func BenchmarkTake(b *testing.B) {
	for _, callers := range []int{1, 16, 128, 512} {
		for _, k := range []int64{1, 60} {
			b.Run(fmt.Sprintf("callers=%d/k=%d", callers, k), func(b *testing.B) {
				c := newClockHarness(b, 1).open(etcdfake.Faults{MaxDelay: 500 * time.Microsecond}.Interceptor(b))
				b.ReportAllocs()
				b.ResetTimer()
				var wg sync.WaitGroup
				for i := range callers {
					wg.Go(func() {
						for n := i; n < b.N; n += callers {
							if _, _, err := c.Take(b.Context(), k); err != nil {
								b.Error(err)
							}
						}
					})
				}
				wg.Wait()
				b.ReportMetric(float64(int64(b.N)*k)/b.Elapsed().Seconds(), "stamps/s")
			})
		}
	}
}
