package main

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/metaetcd/metaetcd"
)

// traffic is the writers of several processes, and what they were told.
type traffic struct {
	stop func() // waits for the requests of the members that were spared

	mu      sync.Mutex
	acked   map[int64][]string // the keys of each acknowledged revision
	highest int64
	counts  map[string]int // acknowledged writes, by writer
	spared  []string       // the writers that need no victim
	longest time.Duration  // of their requests
	faults  []error
}

// writePause leaves processor time for the other tests.
const writePause = 25 * time.Millisecond

// startTraffic has each process write to each prefix, and in transactions to all
// spared prefixes at once. Only the writes to victims may fail.
func startTraffic(t *testing.T, processes []*metaetcd.Client, spared, victims []string) *traffic {
	l := &traffic{acked: map[int64][]string{}, counts: map[string]int{}}
	running, cancel := context.WithCancel(t.Context())
	var wg sync.WaitGroup
	l.stop = func() {
		cancel()
		wg.Wait()
	}
	t.Cleanup(l.stop)
	for p, cli := range processes {
		start := func(mayFail bool, prefixes ...string) {
			name := fmt.Sprintf("%d:%s", p, strings.ReplaceAll(strings.Join(prefixes, "+"), "/", ""))
			l.mu.Lock()
			defer l.mu.Unlock()
			if l.counts[name] = 0; !mayFail {
				l.spared = append(l.spared, name)
			}
			wg.Go(func() {
				for i := 0; running.Err() == nil; i++ {
					var keys []string
					for _, prefix := range prefixes {
						keys = append(keys, fmt.Sprintf("%sload/%s/%d", prefix, name, i%4))
					}
					l.write(t.Context(), cli, name, keys, mayFail)
					time.Sleep(writePause)
				}
			})
		}
		for _, prefix := range spared {
			start(false, prefix)
		}
		if len(spared) > 1 {
			start(false, spared...)
		}
		for _, prefix := range victims {
			start(true, prefix)
		}
	}
	return l
}

// write puts keys in one transaction, and reads the first one back.
func (l *traffic) write(ctx context.Context, cli *metaetcd.Client, writer string, keys []string, mayFail bool) {
	var puts []clientv3.Op
	for _, key := range keys {
		puts = append(puts, clientv3.OpPut(key, "v"))
	}
	l.mu.Lock()
	floor := l.highest
	l.mu.Unlock()
	began := time.Now()
	put, err := cli.Txn(ctx).Then(puts...).Commit()
	took := time.Since(began)
	if err == nil && !mayFail {
		var got *clientv3.GetResponse
		began = time.Now()
		if got, err = cli.Get(ctx, keys[0]); err == nil && (got.Count != 1 || got.Kvs[0].ModRevision != put.Header.Revision) {
			err = fmt.Errorf("wrote at revision %d, and read %v", put.Header.Revision, got.Kvs)
		}
		took = max(took, time.Since(began))
	}

	l.mu.Lock()
	defer l.mu.Unlock()
	if !mayFail {
		l.longest = max(l.longest, took)
	}
	if err != nil {
		if !mayFail && ctx.Err() == nil {
			l.faults = append(l.faults, fmt.Errorf("%q: %w", keys, err))
		}
		return
	}
	revision := put.Header.Revision
	if revision <= floor || l.acked[revision] != nil {
		l.faults = append(l.faults, fmt.Errorf("%q got revision %d, after %d was acknowledged", keys, revision, floor))
	}
	l.acked[revision], l.highest = keys, max(l.highest, revision)
	l.counts[writer]++
}

// progress waits until each writer, or each that needs no victim, has written again.
func (l *traffic) progress(t *testing.T, all bool) {
	t.Helper()
	l.mu.Lock()
	before := maps.Clone(l.counts)
	l.mu.Unlock()
	await(t, func() error {
		l.mu.Lock()
		defer l.mu.Unlock()
		require.NoError(t, errors.Join(l.faults...))
		for name, n := range before {
			if (all || slices.Contains(l.spared, name)) && l.counts[name] < n+2 { // the first may have been in flight
				return fmt.Errorf("the writer %s makes no progress", name)
			}
		}
		return nil
	})
}

// pause returns the longest request to spared members since the last call.
func (l *traffic) pause() time.Duration {
	l.mu.Lock()
	defer l.mu.Unlock()
	longest := l.longest
	l.longest = 0
	return longest.Round(time.Millisecond)
}

// await polls until check returns nil.
func await(t *testing.T, check func() error) {
	t.Helper()
	ctx := bounded(t)
	for err := check(); err != nil; err = check() {
		if ctx.Err() != nil {
			require.NoError(t, err)
		}
		time.Sleep(writePause)
	}
}

// informer follows a prefix as Kubernetes does: it watches from a list, and lists
// again after ErrCompacted.
type informer struct {
	prefix string

	mu       sync.Mutex
	revision int64
	keys     map[string]int64   // mod revisions
	seen     map[int64][]string // the keys of each revision's events
	relists  int
	fault    error
}

func newInformer(t *testing.T, cli *metaetcd.Client, prefix string) *informer {
	in := &informer{prefix: prefix, seen: map[int64][]string{}}
	require.NoError(t, in.list(bounded(t), cli))
	return in
}

func (in *informer) list(ctx context.Context, cli *metaetcd.Client) error {
	resp, err := cli.Get(ctx, in.prefix, clientv3.WithPrefix(), clientv3.WithKeysOnly())
	if err != nil {
		return err
	}
	in.mu.Lock()
	defer in.mu.Unlock()
	in.revision, in.keys = resp.Header.Revision, map[string]int64{}
	for _, kv := range resp.Kvs {
		in.keys[string(kv.Key)] = kv.ModRevision
	}
	return nil
}

// start follows through cli, which need not be the process that has listed.
func (in *informer) start(t *testing.T, cli *metaetcd.Client) {
	var wg sync.WaitGroup
	t.Cleanup(wg.Wait)
	wg.Go(func() {
		err := in.watch(t.Context(), cli)
		for errors.Is(err, rpctypes.ErrCompacted) {
			in.mu.Lock()
			in.relists++
			in.mu.Unlock()
			if err = in.list(t.Context(), cli); err == nil {
				err = in.watch(t.Context(), cli)
			}
		}
		in.mu.Lock()
		defer in.mu.Unlock()
		in.fault = err
	})
}

func (in *informer) watch(ctx context.Context, cli *metaetcd.Client) error {
	for resp := range cli.Watch(ctx, in.prefix, clientv3.WithPrefix(), clientv3.WithRev(in.revision+1)) {
		if err := errors.Join(resp.Err(), in.apply(resp.Events)); err != nil {
			return err
		}
	}
	return errors.New("the watch has ended")
}

func (in *informer) apply(events []*clientv3.Event) error {
	in.mu.Lock()
	defer in.mu.Unlock()
	for _, e := range events {
		key, revision := string(e.Kv.Key), e.Kv.ModRevision
		if revision < in.revision {
			return fmt.Errorf("%q at revision %d follows revision %d", key, revision, in.revision)
		}
		in.revision, in.keys[key], in.seen[revision] = revision, revision, append(in.seen[revision], key)
		if e.Type == clientv3.EventTypeDelete {
			delete(in.keys, key)
		}
	}
	return nil
}

// reach waits until the informer has come to a revision.
func (in *informer) reach(t *testing.T, revision int64) {
	t.Helper()
	await(t, func() error {
		in.mu.Lock()
		defer in.mu.Unlock()
		require.NoError(t, in.fault, "the watch of %s", in.prefix)
		if in.revision < revision {
			return fmt.Errorf("the watch of %s is at revision %d, and not at %d", in.prefix, in.revision, revision)
		}
		return nil
	})
}
