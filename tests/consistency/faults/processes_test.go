package faults

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/metaetcd/metaetcd/internal/testutil/tier"
	"github.com/metaetcd/metaetcd/metaetcdtest"
	"github.com/metaetcd/metaetcd/tests/internal/clockaudit"
	"github.com/metaetcd/metaetcd/tests/internal/workload"
)

// serverFault is a fault of one server in a node whose servers are separate
// processes.
type serverFault struct {
	name       string
	leader     bool
	begin, end func(n *metaetcdtest.Node, i int)
}

var serverFaults = []serverFault{
	{"the leader is killed", true, (*metaetcdtest.Node).KillServer, (*metaetcdtest.Node).StartServer},
	{"the leader is frozen", true, (*metaetcdtest.Node).FreezeServer, (*metaetcdtest.Node).ThawServer},
	{"a follower is frozen", false, (*metaetcdtest.Node).FreezeServer, (*metaetcdtest.Node).ThawServer},
}

// inject starts the fault on a node and returns the affected server.
func (f serverFault) inject(t *testing.T, n *metaetcdtest.Node) (server int) {
	t.Helper()
	leader := -1
	require.Eventually(t, func() bool { leader = n.Leader(); return leader >= 0 }, workload.Timeout, 10*time.Millisecond)
	server = leader
	if !f.leader {
		server = (leader + 1) % len(n.Endpoints())
	}
	f.begin(n, server)
	return server
}

// stalls records the worst latencies of a few kinds of sequential requests.
type stalls struct {
	mu     sync.Mutex
	worst  map[string]time.Duration // slowest successful request
	gap    map[string]time.Duration // longest time between responses
	failed map[string]int
	served map[string]int
}

// reset clears the maxima and the counts.
func (s *stalls) reset() {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.worst, s.gap, s.failed = map[string]time.Duration{}, map[string]time.Duration{}, map[string]int{}
	s.served = map[string]int{}
}

func (s *stalls) String() string {
	s.mu.Lock()
	defer s.mu.Unlock()
	text := ""
	for _, kind := range []string{"put", "get", "list"} {
		text += fmt.Sprintf("; %s: worst %s, longest stall %s, %d failed", kind, s.worst[kind].Round(time.Millisecond), s.gap[kind].Round(time.Millisecond), s.failed[kind])
	}
	return text[2:]
}

// requireServed waits until some more requests of each kind have been served, and
// requires that none has failed.
func (s *stalls) requireServed(t *testing.T) {
	t.Helper()
	const more = 10
	s.mu.Lock()
	before := maps.Clone(s.served)
	s.mu.Unlock()
	require.Eventually(t, func() bool {
		s.mu.Lock()
		defer s.mu.Unlock()
		return !slices.ContainsFunc([]string{"put", "get", "list"}, func(kind string) bool { return s.served[kind] < before[kind]+more })
	}, workload.Timeout, pace)
	s.mu.Lock()
	defer s.mu.Unlock()
	require.Empty(t, s.failed)
}

// measureStalls sends requests of each kind until the test ends. Each request
// has the timeout each.
func measureStalls(t *testing.T, kv clientv3.KV, each time.Duration) *stalls {
	s := &stalls{}
	s.reset()
	ctx, cancel := context.WithCancel(t.Context())
	var workers sync.WaitGroup
	for kind, request := range map[string]func(ctx context.Context, n int) error{
		"put":  func(ctx context.Context, n int) error { _, err := kv.Put(ctx, fmt.Sprint("k", n%20), "v"); return err },
		"get":  func(ctx context.Context, n int) error { _, err := kv.Get(ctx, fmt.Sprint("k", n%20)); return err },
		"list": func(ctx context.Context, _ int) error { _, err := kv.Get(ctx, "k", clientv3.WithPrefix()); return err },
	} {
		workers.Go(func() {
			lastResponse := time.Now()
			for n := 0; ctx.Err() == nil; n++ {
				once, end := context.WithTimeout(ctx, each)
				begun := time.Now()
				err := request(once, n)
				end()
				if ctx.Err() != nil {
					break
				}
				now := time.Now()
				s.mu.Lock()
				if err != nil {
					s.failed[kind]++
				} else {
					s.worst[kind] = max(s.worst[kind], now.Sub(begun))
					s.gap[kind] = max(s.gap[kind], now.Sub(lastResponse))
					s.served[kind]++
					lastResponse = now
				}
				s.mu.Unlock()
				time.Sleep(pace)
			}
		})
	}
	t.Cleanup(func() {
		cancel()
		workers.Wait()
	})
	return s
}

// TestAServerFails kills or freezes one of the three servers of the coordinator
// or of a member. Requests are served without it, and none fails. With -v, the
// test shows how long they wait, beside those of a plain etcd.
func TestAServerFails(t *testing.T) {
	tier.Set(t, tier.Long)
	opts := []metaetcdtest.Option{metaetcdtest.WithUnsafeNoFsync(), metaetcdtest.WithProcesses(), metaetcdtest.WithServers(3)}
	c := clockaudit.Follow(t, metaetcdtest.New(t, 1, append(opts, metaetcdtest.WithCoordinatorServers(3))...))
	plain := metaetcdtest.Plain(t, opts...)
	ours, theirs := measureStalls(t, c.Client(t), workload.Timeout), measureStalls(t, plain.Client(t), 5*time.Second)
	const lasts = 20 * time.Second
	for _, node := range c.Nodes() {
		for _, f := range serverFaults {
			for round := range 2 {
				ours.requireServed(t)
				ours.reset()
				theirs.reset()
				here, there := f.inject(t, node), f.inject(t, plain)
				time.Sleep(lasts)
				ours.requireServed(t)
				f.end(node, here)
				f.end(plain, there)
				ours.requireServed(t)
				t.Logf("%s: %s (round %d)\n  metaetcd  %s\n  one etcd  %s", node.Name(), f.name, round, ours, theirs)
			}
		}
	}
}
