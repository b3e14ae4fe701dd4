package importer_test

import (
	"context"
	"io"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/importer"
	"github.com/metaetcd/metaetcd/metaetcdtest"
)

// shortTTL is so short that a resumed run takes a revocation for an expiry.
const shortTTL = 30

const workerLease = 7

// lateChanges are changes that cause no event, or the same as an expiry, by their description.
var lateChanges = map[string]func(*testing.T, *clientv3.Client){
	`DELETE of the key "/lock"`: func(t *testing.T, source *clientv3.Client) {
		_, err := source.Revoke(t.Context(), workerLease)
		require.NoError(t, err)
	},
	"grant of the lease 8": func(t *testing.T, source *clientv3.Client) { grant(t, source, 8, 600) },
	"change of the users or roles": func(t *testing.T, source *clientv3.Client) {
		_, err := source.RoleGrantPermission(t.Context(), "reader", "/lock", "", clientv3.PermissionType(clientv3.PermRead))
		require.NoError(t, err)
	},
}

// sourceWithWorker returns an etcd that has a role, and a lock with a lease of an hour.
func sourceWithWorker(t *testing.T) *clientv3.Client {
	source := metaetcdtest.Plain(t, metaetcdtest.WithUnsafeNoFsync()).Client(t)
	grant(t, source, workerLease, 3600)
	apply(t, source, clientv3.OpPut("/lock", "", clientv3.WithLease(workerLease)))
	_, err := source.RoleAdd(t.Context(), "reader")
	require.NoError(t, err)
	return source
}

// A change after the leases and users were imported delays the cutover.
func TestLateChangesBeforeTheSeal(t *testing.T) {
	t.Parallel()
	for want, change := range lateChanges {
		t.Run(want, func(t *testing.T) {
			t.Parallel()
			source := sourceWithWorker(t)
			cluster := metaetcdtest.New(t, 1, metaetcdtest.WithUnsafeNoFsync())
			s := &script{steps: []step{{"leases imported", func() { change(t, source) }}, {want, func() {}}}}
			s.run(t, importer.Config{Source: source, Target: cluster.Config(), CutOver: closed()})
			cli := cluster.Client(t)
			require.Equal(t, pairs(t, source, 0), pairs(t, cli, 0))
			require.Equal(t, leaseIDs(t, source), leaseIDs(t, cli))
		})
	}
}

// A change after the import is sealed fails it, and any later run.
func TestLateChangesAfterTheSeal(t *testing.T) {
	t.Parallel()
	for want, change := range lateChanges {
		t.Run(want, func(t *testing.T) {
			t.Parallel()
			source := sourceWithWorker(t)
			cfg := importer.Config{Source: source, Name: "an etcd", Target: sealing(t, func() { change(t, source) }), Out: io.Discard}
			require.ErrorContains(t, importer.Run(t.Context(), cfg), "lacks the change: "+want)
			require.ErrorContains(t, importer.Run(t.Context(), cfg), "lacks the change: "+want)
			cfg.SkipLaterWrites = true
			require.NoError(t, importer.Run(t.Context(), cfg))
		})
	}
}

// A run that resumes a sealed import finds no change where there is none.
func TestResumedRunComparesTheRecords(t *testing.T) {
	t.Parallel()
	source := sourceWithWorker(t)
	interrupted, stop := context.WithCancel(t.Context())
	defer stop()
	cfg := importer.Config{Source: source, Name: "an etcd", Target: sealing(t, stop), Out: io.Discard}
	require.ErrorIs(t, importer.Run(interrupted, cfg), context.Canceled)
	require.NoError(t, importer.Run(t.Context(), cfg))
}

// Workers close their sessions one after another, for longer than the idle time.
func TestCutOverWaitsForRevocations(t *testing.T) {
	t.Parallel()
	source := metaetcdtest.Plain(t, metaetcdtest.WithUnsafeNoFsync()).Client(t)
	cluster := metaetcdtest.New(t, 1, metaetcdtest.WithUnsafeNoFsync())
	const sessions = 20
	for id := clientv3.LeaseID(1); id <= sessions; id++ {
		grant(t, source, id, 3600)
		apply(t, source, clientv3.OpPut(key(int(id)), "", clientv3.WithLease(id)))
	}
	var workers sync.WaitGroup
	defer workers.Wait()
	s := &script{steps: []step{{"cutting over", func() {
		workers.Go(func() {
			for id := clientv3.LeaseID(1); id <= sessions; id++ {
				time.Sleep(100 * time.Millisecond)
				_, err := source.Revoke(t.Context(), id)
				assert.NoError(t, err)
			}
		})
	}}}}
	s.run(t, importer.Config{Source: source, Target: cluster.Config(), CutOver: closed()})
	require.Empty(t, pairs(t, cluster.Client(t), 0))
}
