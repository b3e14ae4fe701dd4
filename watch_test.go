package metaetcd_test

import (
	"fmt"
	"runtime"
	"testing"

	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"
)

// BenchmarkRequestProgress measures a progress request that 10,000 watches receive,
// and reports their memory.
func BenchmarkRequestProgress(b *testing.B) {
	c := connect()
	defer c.Close()
	watches := make([]clientv3.WatchChan, 10_000)
	before := liveBytes()
	for i := range watches {
		watches[i] = c.Watch(b.Context(), fmt.Sprint("/", i))
	}
	for b.Loop() {
		require.NoError(b, c.RequestProgress(b.Context()))
		for _, w := range watches {
			if resp := <-w; !resp.IsProgressNotify() {
				b.Fatal(resp)
			}
		}
	}
	b.ReportMetric((liveBytes()-before)/float64(len(watches)), "B/watch")
}

func liveBytes() float64 {
	var stats runtime.MemStats
	runtime.GC()
	runtime.ReadMemStats(&stats)
	return float64(stats.HeapAlloc + stats.StackInuse)
}
