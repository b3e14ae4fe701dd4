package translate_test

import (
	"testing"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"pgregory.net/rapid"

	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/testutil/kvtest"
)

// leased puts "a" with a lease.
func leased(lease int64) *pb.TxnRequest {
	req := kvtest.PutTxn("a", "")
	req.Success[0].GetRequestPut().Lease = lease
	return req
}

func TestNothingIsAttachedToALeaseThatChanged(t *testing.T) {
	for name, change := range map[string]func(m *member, lease string){
		"dead":      func(m *member, lease string) { m.put(lease, format.LeaseRecord{Grant: 1, Dead: true}.Encode()) },
		"regrant":   func(m *member, lease string) { m.put(lease, format.LeaseRecord{Grant: 2}.Encode()) },
		"late copy": func(m *member, lease string) { m.put(lease, m.get(lease, "").Kvs[0].Value) },
		"gone": func(m *member, lease string) {
			_, err := m.kv.DeleteRange(t.Context(), &pb.DeleteRangeRequest{Key: []byte(lease)})
			require.NoError(t, err)
		},
	} {
		t.Run(name, func(t *testing.T) {
			m := newMember(t)
			v := m.readView()
			change(m, string(format.LeaseKey(7)))
			require.False(t, m.commit(leased(7), v, 10).Committed)
			require.True(t, m.commit(leased(8), v, 20).Committed)
			require.True(t, m.commit(kvtest.PutTxn("a", ""), m.readView(), 30).Committed)
			require.Empty(t, m.attached(7))
		})
	}
}

// A put with IgnoreLease is rejected if the lease has died, because its keys
// are about to be deleted.
func TestIgnoreLeasePinsTheLease(t *testing.T) {
	m := newMember(t)
	require.True(t, m.commit(leased(7), m.readView(), 10).Committed)
	keep := kvtest.PutTxn("a", "kept")
	keep.Success[0].GetRequestPut().IgnoreLease = true
	require.True(t, m.commit(keep, m.readView(), 20).Committed)
	v := m.readView()
	m.put(string(format.LeaseKey(7)), format.LeaseRecord{Grant: 1, Dead: true}.Encode())
	require.False(t, m.commit(keep, v, 30).Committed)
}

// A lease's attachment entries track its keys, and each is written only once.
func TestAttachmentEntriesFollowKeys(t *testing.T) {
	m := newMember(t)
	keep := kvtest.PutTxn("a", "kept")
	keep.Success[0].GetRequestPut().IgnoreLease = true
	stamp := int64(10)
	step := func(req *pb.TxnRequest, seven, eight []string) int64 {
		t.Helper()
		stamp += 10
		out := m.commit(req, m.readView(), stamp)
		require.True(t, out.Committed)
		require.Equal(t, seven, m.attached(7))
		require.Equal(t, eight, m.attached(8))
		m.users()
		return out.MemberRev
	}
	none, a := []string{}, []string{"a"}
	rev := step(leased(7), a, none)
	step(leased(7), a, none)
	step(keep, a, none)
	require.Equal(t, rev, m.get(string(format.AttachedKey(7, []byte("a"))), "").Kvs[0].ModRevision, "the entry was written again")
	step(leased(8), none, a)
	step(kvtest.PutTxn("a", ""), none, none)
	step(leased(8), none, a)
	step(remove("a", ""), none, none)
}

// A transaction that deletes a key and puts it again leaves the key absent
// between rounds, when its entry may be dropped.
func TestAttachmentEntrySurvivesRounds(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		w := newCrossWorld(t, 8)
		w.run(leased(7))
		w.run(both(remove("a", "\x00"), leased(7)))
		w.check()
	})
}

// A blind put knows only the lease that the key had before other writers' puts.
func TestBlindPutLeavesStaleAttachmentEntry(t *testing.T) {
	m := newMember(t)
	require.True(t, m.commit(leased(7), m.readView(), 10).Committed)
	v := m.readView().withBlindPut([]byte("a"))
	require.True(t, m.commit(leased(8), m.readView(), 20).Committed)
	require.True(t, m.commit(leased(7), v, 30).Committed)
	require.Equal(t, []string{"a"}, m.attached(7))
	require.Equal(t, []string{"a"}, m.attached(8), "the entry remains, and the header shows that it is stale")
	require.Equal(t, int64(7), m.users()["a"].Lease)
}
