package node_test

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/stretchr/testify/require"

	clientv3 "go.etcd.io/etcd/client/v3"
)

// load is two `metaetcd serve` with a writer each. A single one would hold the
// clock, and hide the coordinator's outages.
type load struct {
	*world
	serves  []*process
	clients []*clientv3.Client
	cancel  context.CancelFunc
	writers sync.WaitGroup

	mu      sync.Mutex
	next    int
	acked   map[string]int64 // the revision of each acknowledged key
	highest int64
	written [2]int
	faults  []string
	failed  int           // requests, since the last report
	longest time.Duration // that a writer has gone without a success, since the last report
}

// running starts the nodes and a load.
func (w *world) running() *load {
	began := time.Now()
	each(w.hosts, start)
	w.awaitWhole()
	w.Logf("founding: whole after %.1f s", time.Since(began).Seconds())
	return w.newLoad()
}

func (w *world) newLoad() *load {
	l := &load{world: w, acked: map[string]int64{}}
	l.begin()
	w.Cleanup(l.end)
	l.awaitWrites()
	return l
}

func (l *load) begin() {
	ctx, cancel := context.WithCancel(l.Context())
	l.cancel, l.serves, l.clients = cancel, nil, nil
	for i := range l.written {
		url := fmt.Sprintf("https://%s.100:%d", l.subnet, servePort+i)
		l.serves = append(l.serves, l.spawn(fmt.Sprint("serve", i), nil, "serve", "--config", l.config(), "--listen-client-urls", url))
		client := l.dial("user", url)
		l.clients = append(l.clients, client)
		l.writers.Go(func() { l.keepWriting(ctx, i, client) })
	}
}

// end stops the writers, and kills the processes.
func (l *load) end() {
	l.cancel()
	l.writers.Wait()
	for _, p := range l.serves {
		p.kill()
	}
}

func (l *load) restart() {
	l.end()
	l.begin()
	l.awaitWrites()
}

func (l *load) keepWriting(ctx context.Context, writer int, client *clientv3.Client) {
	for last := time.Now(); ctx.Err() == nil; time.Sleep(100 * time.Millisecond) {
		l.mu.Lock()
		l.next++
		key, floor := fmt.Sprint("/load/", l.next), l.highest
		l.mu.Unlock()
		once, cancel := context.WithTimeout(ctx, 10*time.Second)
		resp, err := client.Put(once, key, "")
		cancel()
		l.mu.Lock()
		if err != nil {
			l.failed++
		} else {
			revision := resp.Header.Revision
			if revision <= floor {
				l.faults = append(l.faults, fmt.Sprintf("%s got revision %d after %d was acknowledged", key, revision, floor))
			}
			l.acked[key], l.highest = revision, max(l.highest, revision)
			l.written[writer]++
			l.longest, last = max(l.longest, time.Since(last)), time.Now()
		}
		l.mu.Unlock()
	}
}

func (l *load) counts() [2]int {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.written
}

// awaitWrites waits until both writers have succeeded often enough to reach all members.
func (l *load) awaitWrites() {
	l.Helper()
	before := l.counts()
	l.await("writes", func() bool {
		now := l.counts()
		return now[0] > before[0]+10 && now[1] > before[1]+10
	})
}

// survive runs a fault and its remedy, and checks that the clusters become whole, and
// that nothing is lost.
func (l *load) survive(name string, fault, remedy func()) {
	l.Helper()
	l.mu.Lock()
	l.failed, l.longest = 0, 0
	l.mu.Unlock()
	fault()
	began := time.Now()
	remedy()
	l.awaitWhole()
	whole := time.Since(began)
	l.awaitWrites()
	require.Empty(l, l.lost(), "acknowledged writes are lost")
	l.mu.Lock()
	defer l.mu.Unlock()
	l.Logf("%s: whole after %.1f s; longest wait for a write %.1f s; %d requests failed",
		name, whole.Seconds(), l.longest.Seconds(), l.failed)
}

// lost returns the acknowledged keys that are missing, and forgets them. It fails the
// test if a revision was used twice, or has changed.
func (l *load) lost() (keys []string) {
	l.Helper()
	l.mu.Lock()
	acked := maps.Clone(l.acked)
	faults := slices.Clone(l.faults)
	l.mu.Unlock()
	require.Empty(l, faults)
	var resp *clientv3.GetResponse
	l.await("a list", func() bool {
		ctx, cancel := context.WithTimeout(l.Context(), 10*time.Second)
		defer cancel()
		resp, _ = l.clients[0].Get(ctx, "/load/", clientv3.WithPrefix())
		return resp != nil
	})
	stored := map[string]int64{}
	for _, kv := range resp.Kvs {
		stored[string(kv.Key)] = kv.ModRevision
	}
	require.Len(l, slices.Compact(slices.Sorted(maps.Values(acked))), len(acked), "a revision was used twice")
	l.mu.Lock()
	defer l.mu.Unlock()
	for key, revision := range acked {
		if has, ok := stored[key]; ok {
			require.Equal(l, revision, has, key)
		} else {
			keys = append(keys, key)
			delete(l.acked, key)
		}
	}
	return keys
}
