package controlplane_test

import (
	"context"
	"flag"
	"fmt"
	"maps"
	"regexp"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"
)

// store is what a steady writer writes to.
type store struct {
	create func(ctx context.Context, name string) (revision int64, err error)
	list   func(ctx context.Context) (revisions map[string]int64, err error)
}

func etcdStore(kv clientv3.KV) store {
	const prefix = "/steady/"
	return store{
		create: func(ctx context.Context, name string) (int64, error) {
			resp, err := kv.Put(ctx, prefix+name, "")
			if err != nil {
				return 0, err
			}
			return resp.Header.Revision, nil
		},
		list: func(ctx context.Context) (map[string]int64, error) {
			resp, err := kv.Get(ctx, prefix, clientv3.WithPrefix())
			if err != nil {
				return nil, err
			}
			revisions := map[string]int64{}
			for _, kv := range resp.Kvs {
				revisions[string(kv.Key[len(prefix):])] = kv.ModRevision
			}
			return revisions, nil
		},
	}
}

// steadyWriter creates one name after another, and remembers what was
// acknowledged.
type steadyWriter struct {
	store

	mu        sync.Mutex
	revisions map[string]int64
	highest   int64
	wentBack  error
	last      time.Time     // of the latest acknowledgement
	pause     time.Duration // the longest between two, since the last check
}

func writeSteadily(t *testing.T, to store) *steadyWriter {
	w := &steadyWriter{store: to, revisions: map[string]int64{}, last: time.Now()}
	var running sync.WaitGroup
	t.Cleanup(running.Wait)
	running.Go(func() {
		for i := 0; t.Context().Err() == nil; i++ {
			w.write(t.Context(), fmt.Sprint("steady-", i))
			time.Sleep(100 * time.Millisecond)
		}
	})
	return w
}

func (w *steadyWriter) write(ctx context.Context, name string) {
	ctx, cancel := context.WithTimeout(ctx, 2*time.Second)
	defer cancel()
	revision, err := w.create(ctx, name)
	if err != nil {
		return
	}
	w.mu.Lock()
	defer w.mu.Unlock()
	if revision <= w.highest {
		w.wentBack = fmt.Errorf("%s got revision %d after %d", name, revision, w.highest)
	}
	w.revisions[name], w.highest = revision, revision
	w.pause, w.last = max(w.pause, time.Since(w.last)), time.Now()
}

var skippedSteps = flag.String("skip-steps", "", "a `regexp` for the steps under a steady writer to leave out")

// step runs a part of a scenario, and then check.
func (w *steadyWriter) step(t *testing.T, name string, run func(*testing.T)) {
	t.Helper()
	if *skippedSteps != "" && regexp.MustCompile(*skippedSteps).MatchString(name) {
		t.Logf("skipped  %s", name)
		return
	}
	step(t, name, run)
	w.check(t)
}

// check requires that writes go on, and that none that was acknowledged is missing.
func (w *steadyWriter) check(t *testing.T) {
	t.Helper()
	want, pause := w.awaitWrites(t)
	var got map[string]int64
	eventually(t, "a list succeeds", func() (err error) {
		ctx, cancel := context.WithTimeout(t.Context(), 5*time.Second)
		defer cancel()
		got, err = w.list(ctx)
		return err
	})
	require.Subset(t, got, want)
	t.Logf("         %d writes are there; the longest pause was %.1f s", len(want), pause.Seconds())
}

// awaitWrites waits for more acknowledgements. It returns all so far, and the
// longest pause since the last call.
func (w *steadyWriter) awaitWrites(t *testing.T) (map[string]int64, time.Duration) {
	t.Helper()
	count := func() int {
		w.mu.Lock()
		defer w.mu.Unlock()
		return len(w.revisions)
	}
	goal := count() + 20
	eventually(t, "writes go on", func() error {
		if missing := goal - count(); missing > 0 {
			return fmt.Errorf("%d are missing", missing)
		}
		return nil
	})
	w.mu.Lock()
	defer w.mu.Unlock()
	require.NoError(t, w.wentBack)
	pause := w.pause
	w.pause = 0
	return maps.Clone(w.revisions), pause
}
