package errorpaths

import (
	"cmp"
	"context"
	"fmt"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/testutil/seed"
	"github.com/metaetcd/metaetcd/internal/testutil/tier"
)

func TestEachRequestFailsOnce(t *testing.T) {
	tier.Set(t, tier.CI)
	sweep(t, false)
}

func TestEachRequestBeginsAnOutage(t *testing.T) {
	tier.Set(t, tier.Long)
	sweep(t, true)
}

// sweep runs each operation with each fault. The last run for a cluster is without
// one, because the operation sends fewer than n requests there.
func sweep(t *testing.T, lasts bool) {
	random := seed.Rand(t)
	for _, op := range operations {
		for _, cluster := range clusters {
			if random.IntN(tier.Size(5, 1)) > 0 { // CI has time for a fifth.
				continue
			}
			t.Run(op.name+"/"+cluster, func(t *testing.T) {
				for n, struck := 1, true; struck; n++ {
					synctest.Test(t, func(t *testing.T) { // It fails if a goroutine is left.
						t.Log("request", n)
						w := newWorld(t)
						result, err := w.attempt(op, fault{cluster, n, lasts})
						struck = w.setFault(fault{}) >= n
						switch {
						case err == nil:
							assert.Equal(t, op.result, result)
						case strings.Contains(err.Error(), cause):
						default: // A stream that its context ends has no other error, so the log must say why.
							require.True(t, lasts && op.isStream, "the error lacks the cause: %v", err)
							require.ErrorIs(t, err, context.DeadlineExceeded)
							assert.Contains(t, fmt.Sprint(w.warnings.All()), cause)
						}
						w.checkRecovery(op, err)
					})
				}
			})
		}
	}
}

// A write that times out may still commit, so its error must not pass for a rejection.
func TestATimeoutNamesTheClusterThatRejectsTheUser(t *testing.T) {
	tier.Set(t, tier.CI)
	synctest.Test(t, func(t *testing.T) {
		w := newWorld(t)
		_, err := w.attempt(operation{run: do(clientv3.OpPut("a1", "x"))}, fault{"coordinator", 1, true})
		require.ErrorIs(t, err, context.DeadlineExceeded)
		require.ErrorContains(t, err, "coordinator")
		require.ErrorContains(t, err, cause)
		require.Equal(t, codes.Unavailable, status.Code(err))

		plain := w.NewEtcdClient()
		defer plain.Close()
		_, err = plain.Put(w.soon(), "a1", "x")
		require.Equal(t, context.DeadlineExceeded, err, "code for etcd compares errors with ==")
	})
}

// attempt runs an operation, and the work that it leaves behind, under a fault.
func (w *world) attempt(op operation, f fault) (string, error) {
	if !op.creates {
		require.NoError(w.t, w.populate(w.soon()))
		require.NoError(w.t, w.reopen(w.soon()))
	}
	if op.prepare != nil {
		op.prepare(w)
	}
	synctest.Wait()
	w.setFault(f)
	defer time.Sleep(150 * time.Millisecond)
	return op.run(w.soon(), w)
}

// checkRecovery checks that an operation took effect entirely or not at all, that the
// next requests work, and that no record is left.
func (w *world) checkRecovery(op operation, failure error) {
	t := w.t
	switch {
	case w.Client != nil:
	case op.creates:
		require.NoError(t, w.populate(w.soon()))
	default:
		require.NoError(t, w.reopen(w.soon()))
	}
	w.servers["a"].SetFull(false)
	states := []string{cmp.Or(op.leaves, initial)}
	if failure != nil {
		states = append(states, initial)
	}
	require.Contains(t, states, describe(w.list()...))
	if op.check != nil {
		op.check(w, failure)
	}

	leases, err := w.Leases(w.soon())
	require.NoError(t, err)
	for _, lease := range leases.Leases {
		_, err := w.Revoke(w.soon(), lease.ID)
		require.NoError(t, err)
	}
	// This needs every lock, and its event needs every earlier revision to be closed.
	resp, err := w.Txn(w.soon()).Then(clientv3.OpDelete("a1", clientv3.WithFromKey()), clientv3.OpPut("a0", "next")).Commit()
	require.NoError(t, err)
	require.Greater(t, resp.Header.Revision, w.last)
	require.NotEmpty(t, (<-w.Watch(w.soon(), "a", clientv3.WithFromKey(), clientv3.WithRev(resp.Header.Revision))).Events)
	require.Equal(t, "a0=next", describe(w.list()...))

	for _, kind := range []format.KeyKind{format.KindLease, format.KindAttached, format.KindHeld, format.KindTxn} {
		require.Eventually(t, func() bool { return w.records(kind) == 0 }, time.Minute, 100*time.Millisecond,
			"a record of kind %d is left", kind)
	}
}
