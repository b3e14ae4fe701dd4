package service

import (
	"context"
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/protobuf/proto"

	"github.com/metaetcd/metaetcd/internal/engine"
	"github.com/metaetcd/metaetcd/internal/testutil/etcdfake"
	"github.com/metaetcd/metaetcd/internal/testutil/fakemeta"
	"github.com/metaetcd/metaetcd/internal/testutil/kvtest"
)

const revokedLease = 7

// attach grants revokedLease and attaches keys.
func attach(t *testing.T, w fakemeta.World, keys ...string) {
	_, err := leasesOf(w).LeaseGrant(t.Context(), &pb.LeaseGrantRequest{ID: revokedLease, TTL: 3600})
	require.NoError(t, err)
	for _, key := range keys {
		fakemeta.Do(t, w.Engine, kvtest.LeasedPutTxn(key, "v", revokedLease))
	}
}

// startRevoke revokes revokedLease through e. It returns when all that can be done
// is done.
func startRevoke(t *testing.T, e *engine.Engine) (wait func() (rev int64, err error)) {
	var resp *pb.LeaseRevokeResponse
	done := make(chan error, 1)
	go func() {
		var err error
		resp, err = (&Lease{Process: e.Process, Errors: unchanged{}}).LeaseRevoke(t.Context(), &pb.LeaseRevokeRequest{ID: revokedLease})
		done <- err
	}()
	time.Sleep(10 * time.Second)
	require.Empty(t, done)
	return func() (int64, error) {
		err := <-done
		return resp.GetHeader().GetRevision(), err
	}
}

// requireDeletedAt checks that a revision deleted a key.
func requireDeletedAt(t *testing.T, w fakemeta.World, key string, rev int64) {
	t.Helper()
	for at, want := range map[int64]int{rev - 1: 1, rev: 0} {
		resp, err := w.Reads.Range(t.Context(), &pb.RangeRequest{Key: []byte(key), Revision: at})
		require.NoError(t, err)
		require.Len(t, resp.Kvs, want, "at revision %d; Revoke has named %d", at, rev)
	}
}

func TestRevokeNamesItsDeletesAfterAnOutage(t *testing.T) {
	for name, members := range map[string][]int{"of an unrelated member": {0}, "of a key's member": {0, 1}} {
		t.Run(name, func(t *testing.T) {
			fakemeta.Run(t, 2, func(t *testing.T, w fakemeta.World) {
				var keys []string
				for _, m := range members {
					keys = append(keys, w.Key(m, 0))
				}
				attach(t, w, keys...)
				w.Cluster.Members[1].SetDown(true)
				wait := startRevoke(t, w.Engine)
				w.Put(w.Key(0, 1), "later")
				w.Cluster.Members[1].SetDown(false)
				rev, err := wait()
				require.NoError(t, err)
				requireDeletedAt(t, w, keys[len(keys)-1], rev)
			})
		})
	}
}

// The key on the member that was down outlives the reap's only delete.
func TestRevokeCoversAKeyThatIsDeletedAfterAnOutage(t *testing.T) {
	fakemeta.Run(t, 2, func(t *testing.T, w fakemeta.World) {
		attach(t, w, w.Key(0, 0), w.Key(1, 0))
		w.Close()
		var g fakemeta.Gate
		w.Engine = w.OpenWithGate(&g)
		w.Cluster.Members[1].SetDown(true)
		wait := startRevoke(t, w.Engine)
		resume := g.Freeze(func(r proto.Message) bool { return readsRecord(fmt.Sprint(r)) && !etcdfake.Writes(r) })
		w.Cluster.Members[1].SetDown(false)
		fakemeta.Do(t, w.Engine, kvtest.DeleteTxn(w.Key(1, 0), ""))
		resume()
		rev, err := wait()
		require.NoError(t, err)
		requireDeletedAt(t, w, w.Key(1, 0), rev)
	})
}

// stallAt opens a process that stalls at the first request that matches, and at all
// later ones.
func stallAt(w fakemeta.World, matches func(req string) bool) (_ *engine.Engine, resume func()) {
	var g fakemeta.Gate
	e := w.OpenWithGate(&g)
	stalled, stall := context.WithCancel(context.Background())
	thaw := g.Freeze(func(r proto.Message) bool {
		if matches(fmt.Sprint(r)) {
			stall()
		}
		return stalled.Err() != nil
	})
	return e, func() { stall(); thaw() }
}

func readsRecord(req string) bool { return strings.Contains(req, `"\x00lease/\x00`) }

func TestRevokeNamesTheDeletesOfAnotherProcess(t *testing.T) {
	for name, step := range map[string]func(string) bool{
		"before it marks the lease dead": readsRecord,
		"before it lists the keys":       func(req string) bool { return strings.Contains(req, "attached/") && strings.Contains(req, "keys_only") },
		"before it deletes them":         func(req string) bool { return strings.Contains(req, "request_delete_range") },
	} {
		t.Run(name, func(t *testing.T) {
			fakemeta.Run(t, 2, func(t *testing.T, w fakemeta.World) {
				attach(t, w, w.Key(0, 0))
				revoker, resume := stallAt(w, step)
				wait := startRevoke(t, revoker)
				require.Empty(t, fakemeta.Get(t, w.Engine, w.Key(0, 0)).Kvs)
				w.Put(w.Key(0, 0), "again")
				resume()
				rev, err := wait()
				require.NoError(t, err)
				requireDeletedAt(t, w, w.Key(0, 0), rev)
			})
		})
	}
}

// A key that was deleted before the call does not date the revocation.
func TestRevokeOfALeaseThatHasLostItsKeys(t *testing.T) {
	fakemeta.Run(t, 2, func(t *testing.T, w fakemeta.World) {
		revoker, resume := stallAt(w, readsRecord)
		attach(t, w, w.Key(0, 0))
		w.Put(w.Key(0, 0), "without the lease")
		acknowledged := w.Put(w.Key(1, 0), "v")
		wait := startRevoke(t, revoker)
		resume()
		rev, err := wait()
		require.NoError(t, err)
		require.GreaterOrEqual(t, rev, acknowledged)
	})
}

func TestRevokeWhoseDeletesAreCompactedNamesNoOtherRevision(t *testing.T) {
	fakemeta.Run(t, 2, func(t *testing.T, w fakemeta.World) {
		attach(t, w, w.Key(0, 0))
		revoker, resume := stallAt(w, readsRecord)
		wait := startRevoke(t, revoker)
		w.Put(w.Key(0, 1), "v")
		_, err := w.Process.ServeCompact(t.Context(), &pb.CompactionRequest{Revision: w.Put(w.Key(0, 1), "v")})
		require.NoError(t, err)
		resume()
		_, err = wait()
		require.ErrorIs(t, err, rpctypes.ErrGRPCTimeout)
	})
}
