package releases_test

import (
	"fmt"
	"path/filepath"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/metaetcd/metaetcd"
	"github.com/metaetcd/metaetcd/internal/testutil/tier"
	"github.com/metaetcd/metaetcd/tests/internal/release"
)

// Today's command saves a full member that only processes of 0.5 have written to. They
// in turn are not disturbed by the record that today's compaction leaves.
func TestFullMemberBesideTheRelease(t *testing.T) {
	tier.Set(t, tier.Long)
	today, released := buildCommand(t), release.Export(t, release.V0_5).Command(t)
	s := newSite(t, 0,
		metaetcd.Rule{Prefix: "/full/", Members: []string{"member-0"}}, metaetcd.Rule{Prefix: "/other/", Members: []string{"member-1"}})
	require.NoError(t, s.Client(t).Close())
	before := s.serve(s.command(released, "serve"))
	_, err := before.Put(s.ctx, "/full/k", "v")
	require.NoError(t, err)
	full := s.Members[0].DirectClient(t)
	alarm := &pb.AlarmRequest{Action: pb.AlarmRequest_ACTIVATE, MemberID: 1, Alarm: pb.AlarmType_NOSPACE}
	_, err = pb.NewMaintenanceClient(full.ActiveConnection()).Alarm(s.ctx, alarm)
	require.NoError(t, err)

	// This one closes no revision, so only the marks of its writes show their fate.
	after := s.serve(s.command(released, "serve"))
	var last int64
	for i := range 200 {
		writer := []*process{before, after}[i/100]
		_, err := writer.Put(s.ctx, "/full/k", "refused")
		require.ErrorIs(t, err, rpctypes.ErrNoSpace)
		resp, err := writer.Put(s.ctx, fmt.Sprint("/other/", i), "v")
		require.NoError(t, err)
		last = resp.Header.Revision
	}
	save := func() {
		out := succeeds(t, s.command(today, "snapshot", "save", filepath.Join(t.TempDir(), "saved.db")))
		require.Contains(t, out, fmt.Sprintf(": 201 keys at revision %d,", last))
	}
	save()
	compactor := s.Client(t)
	_, err = compactor.Revision(s.ctx)
	require.NoError(t, err)
	require.Eventually(t, func() bool { return compactor.ClosedRevision() >= last }, testTimeout, 10*time.Millisecond)
	_, err = compactor.Compact(s.ctx, last)
	require.NoError(t, err)
	require.NoError(t, compactor.Close())
	save()

	_, err = full.AlarmDisarm(s.ctx, &clientv3.AlarmMember{})
	require.NoError(t, err)
	for _, old := range []*process{before, after, s.serve(s.command(released, "serve"))} {
		_, err := old.Put(s.ctx, "/full/k", "disarmed")
		require.NoError(t, err)
		require.Len(t, get(s.ctx, t, old, "/", clientv3.WithPrefix()), 201)
	}
	succeeds(t, s.command(released, "check"))
	succeeds(t, s.command(today, "check"))
}

// All members refuse the writes of both releases. Today's command saves them, and the
// released one is not disturbed by the stamps that today's has left on the coordinator.
func TestAllMembersFullBesideTheRelease(t *testing.T) {
	tier.Set(t, tier.Long)
	for _, commit := range []release.Commit{release.V0_6, release.V0_7, release.V0_8, release.V0_9, release.V0_10} {
		t.Run(commit.String(), func(t *testing.T) { testAllMembersFull(t, commit) })
	}
}

func testAllMembersFull(t *testing.T, commit release.Commit) {
	today, released := buildCommand(t), release.Export(t, commit).Command(t)
	s := newSite(t, 0)
	current := s.Client(t)
	old := s.serve(s.command(released, "serve"))
	_, err := old.Put(s.ctx, "/k", "v")
	require.NoError(t, err)
	setAlarms := func(action pb.AlarmRequest_AlarmAction) {
		for _, m := range s.Members {
			alarm := &pb.AlarmRequest{Action: action, MemberID: 1, Alarm: pb.AlarmType_NOSPACE}
			_, err := pb.NewMaintenanceClient(m.DirectClient(t).ActiveConnection()).Alarm(s.ctx, alarm)
			require.NoError(t, err)
		}
	}
	setAlarms(pb.AlarmRequest_ACTIVATE)
	for _, writer := range []clientv3.KV{old, current} {
		_, err := writer.Put(s.ctx, "/k", "refused")
		require.ErrorIs(t, err, rpctypes.ErrNoSpace)
	}
	require.Contains(t, succeeds(t, s.command(today, "snapshot", "save", filepath.Join(t.TempDir(), "saved.db"))), ": 1 key")
	if commit != release.V0_6 { // each needs the stamp that the other has abandoned
		require.Len(t, get(s.ctx, t, old, "/", clientv3.WithPrefix()), 1)
		require.Len(t, get(s.ctx, t, current, "/", clientv3.WithPrefix()), 1)
	}

	setAlarms(pb.AlarmRequest_DEACTIVATE)
	for _, writer := range []clientv3.KV{old, current, s.serve(s.command(released, "serve"))} {
		_, err := writer.Put(s.ctx, "/k", "disarmed")
		require.NoError(t, err)
		require.Len(t, get(s.ctx, t, old, "/k"), 1)
	}
	succeeds(t, s.command(released, "check"))
}
