package importer_test

import (
	"bytes"
	"context"
	"fmt"
	"math/rand/v2"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"
	"golang.org/x/sync/errgroup"

	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/importer"
	"github.com/metaetcd/metaetcd/internal/testutil/seed"
	"github.com/metaetcd/metaetcd/internal/testutil/tier"
	"github.com/metaetcd/metaetcd/metaetcdtest"
)

// output collects what an importer prints.
type output struct {
	mu   sync.Mutex
	text bytes.Buffer
	news chan struct{}
}

func (s *output) Write(b []byte) (int, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	select {
	case s.news <- struct{}{}:
	default:
	}
	return s.text.Write(b)
}

func (s *output) String() string {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.text.String()
}

// wait waits until the output contains what. It fails the test if the importer
// ends first.
func (s *output) wait(t *testing.T, what string, ended <-chan error) {
	t.Helper()
	for !strings.Contains(s.String(), what) {
		select {
		case <-s.news:
		case err := <-ended:
			require.NoError(t, err, "%s", s)
			t.Fatalf("it has ended:\n%s", s)
		case <-t.Context().Done():
			t.Fatal(s)
		}
	}
}

// fillSource writes n keys, some of them several times, some with leases, and
// deletes some.
func fillSource(t *testing.T, cli *clientv3.Client, n int) {
	ctx := t.Context()
	var leases []clientv3.LeaseID
	for range 20 {
		l, err := cli.Grant(ctx, 3600)
		require.NoError(t, err)
		leases = append(leases, l.ID)
	}
	g, gctx := errgroup.WithContext(ctx)
	g.SetLimit(16)
	const each = 100
	for from := 0; from < n; from += each {
		g.Go(func() error {
			for round := range 1 + from/each%3 {
				txn := make([]clientv3.Op, 0, each)
				for i := from; i < min(from+each, n); i++ {
					var opts []clientv3.OpOption
					if i%7 == 0 {
						opts = append(opts, clientv3.WithLease(leases[i%len(leases)]))
					}
					txn = append(txn, clientv3.OpPut(key(i), fmt.Sprintf("value %d of %d", round, i), opts...))
				}
				if _, err := cli.Txn(gctx).Then(txn...).Commit(); err != nil {
					return err
				}
			}
			_, err := cli.Delete(gctx, key(from+5))
			return err
		})
	}
	require.NoError(t, g.Wait())
}

func key(i int) string { return fmt.Sprintf("/registry/kind-%d/%07d", i%5, i) }

// churn changes keys until ctx ends.
func churn(ctx context.Context, random *rand.Rand, cli *clientv3.Client, n int) error {
	for i := 0; ctx.Err() == nil; i++ {
		k := key(random.IntN(n))
		var err error
		switch i % 10 {
		case 0:
			_, err = cli.Delete(ctx, k)
		case 1:
			var l *clientv3.LeaseGrantResponse
			if l, err = cli.Grant(ctx, 900); err == nil {
				_, err = cli.Put(ctx, k, "leased", clientv3.WithLease(l.ID))
			}
		default:
			_, err = cli.Put(ctx, k, fmt.Sprint("changed ", i))
		}
		if err != nil && ctx.Err() == nil {
			return err
		}
	}
	return nil
}

// The source is written to continuously until the cutover.
func TestFollow(t *testing.T) {
	n := tier.Size(3_000, 200_000)
	source := metaetcdtest.Plain(t, metaetcdtest.WithUnsafeNoFsync()).Client(t)
	fillSource(t, source, n)
	cluster := metaetcdtest.New(t, 3, metaetcdtest.WithUnsafeNoFsync())
	writing, stop := context.WithCancel(t.Context())
	defer stop()
	writer, ended, cut := make(chan error, 1), make(chan error, 1), make(chan struct{})
	go func() { writer <- churn(writing, seed.Rand(t), source, n) }()
	out := &output{news: make(chan struct{}, 1)}
	began := time.Now()
	go func() {
		ended <- importer.Run(t.Context(), importer.Config{Source: source, Name: "an etcd", Target: cluster.Config(), CutOver: cut, Out: out})
	}()
	out.wait(t, "press Enter", ended)
	copied := time.Since(began)
	before, err := source.Get(t.Context(), "/")
	require.NoError(t, err)
	for moved := before; moved.Header.Revision < before.Header.Revision+500; {
		// follow at least this many revisions
		moved, err = source.Get(t.Context(), "/")
		require.NoError(t, err)
	}
	close(cut)
	out.wait(t, "until it is idle", ended)
	stop()
	require.NoError(t, <-writer)
	cutting := time.Now()
	out.wait(t, "clients can switch", ended)
	down := time.Since(cutting)
	require.NoError(t, <-ended, "%s", out)
	t.Logf("%d keys copied and verified in %v, %v without writes\n%s", n, copied, down, out)

	cli := cluster.Client(t)
	require.Equal(t, pairs(t, source, 0), pairs(t, cli, 0))
	want, err := source.Leases(t.Context())
	require.NoError(t, err)
	got, err := cli.Leases(t.Context())
	require.NoError(t, err)
	require.ElementsMatch(t, want.Leases, got.Leases)
}
