package main

import (
	"os"
	"runtime"
	"sync"
	"time"

	"github.com/metaetcd/metaetcd/tests/internal/load"
)

// heap samples heap usage.
type heap struct {
	done chan struct{}
	wg   sync.WaitGroup
	peak uint64
}

func startHeap() *heap {
	h := &heap{done: make(chan struct{})}
	h.wg.Go(func() {
		tick := time.NewTicker(100 * time.Millisecond)
		defer tick.Stop()
		for {
			var s runtime.MemStats
			runtime.ReadMemStats(&s)
			h.peak = max(h.peak, s.HeapAlloc)
			select {
			case <-tick.C:
			case <-h.done:
				return
			}
		}
	})
	return h
}

// stop ends the sampling and returns the peak usage in bytes.
func (h *heap) stop() uint64 {
	close(h.done)
	h.wg.Wait()
	return h.peak
}

// resident returns this process's peak resident memory in bytes, or 0 if the
// system does not report it.
func resident() int64 {
	memory, _ := load.ProcessMemory(os.Getpid())
	return memory.Peak
}
