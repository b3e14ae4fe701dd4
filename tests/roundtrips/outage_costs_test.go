package roundtrips

import (
	"cmp"
	"fmt"
	"runtime"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
)

// outageCost is what TestLongOutage measures in one retention. All processes count together.
type outageCost struct {
	history            int64 // the most revisions that a member has kept
	goroutines, heap   int64
	requests, logLines int64
	endedLeases        int64 // since the start
	heapBySite         map[string]int64
}

type outageCosts []outageCost

// heapPerEndedLease is what a process may keep of a lease until the member returns.
const heapPerEndedLease = 1000

// measure lets some time pass, and returns its cost.
func (o *outage) measure(d time.Duration) (c outageCost) {
	members := o.healthy()
	if o.kind == outageCutOff {
		members = append(members, o.faulty)
	}
	requests, logLines := o.requests(), o.logLines.Load()
	for range d / time.Second {
		time.Sleep(time.Second)
		for _, i := range members {
			store := o.members[i].Server.KV()
			c.history = max(c.history, store.Rev()-store.FirstRev())
		}
	}
	c.requests = o.requests() - requests
	c.logLines = o.logLines.Load() - logLines
	c.goroutines = libraryGoroutines()
	c.heapBySite = libraryHeap()
	for _, bytes := range c.heapBySite {
		c.heap += bytes
	}
	c.endedLeases = o.endedLeases.Load()
	return c
}

func (o *outage) requests() int64 {
	n := o.coordinator.requests.Load()
	for _, e := range o.members {
		n += e.requests.Load()
	}
	return n
}

// requireLevelWith fails if a phase has cost more than an earlier one. Each phase begins
// with a restart, so its cheapest retention counts, except for the history.
func (costs outageCosts) requireLevelWith(t *testing.T, earlier outageCosts) {
	compare := func(name string, of func(outageCost) int64, choose func(outageCosts, func(a, b outageCost) int) outageCost, slack int64) {
		order := func(a, b outageCost) int { return cmp.Compare(of(a), of(b)) }
		was, is := of(choose(earlier, order)), of(choose(costs, order))
		t.Logf("%s: %d, then %d", name, was, is)
		assert.LessOrEqual(t, is, was+was/5+slack, "%s do not level off", name)
	}
	leases := costs[0].endedLeases - earlier[0].endedLeases
	compare("revisions of history", func(c outageCost) int64 { return c.history }, slices.MaxFunc, 100)
	compare("goroutines", func(c outageCost) int64 { return c.goroutines }, slices.MinFunc, 10)
	compare("bytes of heap", func(c outageCost) int64 { return c.heap }, slices.MinFunc, leases*outageProcesses*heapPerEndedLease)
	compare("requests in a retention", func(c outageCost) int64 { return c.requests }, slices.MinFunc, 0)
	compare("log lines in a retention", func(c outageCost) int64 { return c.logLines }, slices.MinFunc, 1)
	for site, bytes := range costs[len(costs)-1].heapBySite {
		if grown := bytes - earlier[len(earlier)-1].heapBySite[site]; grown > 10*heapSample {
			t.Logf("%d more bytes from %s", grown, site)
		}
	}
}

// librarySite returns the innermost function of the library in a stack. It is empty if the
// stack belongs to an etcd or to the test.
func librarySite(stack []uintptr) string {
	for frames, more := runtime.CallersFrames(stack), true; more; {
		var frame runtime.Frame
		frame, more = frames.Next()
		name, internal := strings.CutPrefix(frame.Function, "github.com/metaetcd/metaetcd/internal/")
		if internal && !strings.HasPrefix(name, "testutil/") {
			return fmt.Sprint(name, ":", frame.Line)
		}
	}
	return ""
}

func libraryGoroutines() (n int64) {
	records := make([]runtime.StackRecord, 2*runtime.NumGoroutine())
	count, _ := runtime.GoroutineProfile(records)
	for _, r := range records[:count] {
		if librarySite(r.Stack()) != "" {
			n++
		}
	}
	return n
}

// heapSample is the number of allocated bytes for each sample of the heap profile.
const heapSample = 16 << 10

func sampleAllocations(t *testing.T) {
	usual := runtime.MemProfileRate
	t.Cleanup(func() { runtime.MemProfileRate = usual })
	runtime.MemProfileRate = heapSample
}

// libraryHeap estimates the live bytes that the processes have allocated, by site.
func libraryHeap() map[string]int64 {
	bytes := map[string]int64{}
	runtime.GC()
	runtime.GC() // The profile lags by one cycle.
	count, _ := runtime.MemProfile(nil, false)
	records := make([]runtime.MemProfileRecord, 2*count)
	count, _ = runtime.MemProfile(records, false)
	for _, r := range records[:count] {
		if site := librarySite(r.Stack()); site != "" {
			bytes[site] += max(r.InUseBytes(), r.InUseObjects()*heapSample)
		}
	}
	return bytes
}
