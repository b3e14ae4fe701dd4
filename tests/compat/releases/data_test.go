package releases_test

import (
	"context"
	"encoding/json"
	"fmt"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/metaetcd/metaetcd"
	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/testutil/tier"
	"github.com/metaetcd/metaetcd/tests/internal/release"
)

// binaries holds the programs that the data tests run.
type binaries struct {
	today   string // today's metaetcd command
	proxies map[release.Commit]string
}

func buildBinaries(t *testing.T, commits ...release.Commit) binaries {
	b := binaries{today: buildCommand(t), proxies: map[release.Commit]string{}}
	for _, commit := range commits {
		b.proxies[commit] = release.Export(t, commit).Program(t, "testdata/proxy")
	}
	return b
}

// TestData opens what the library of 0.1 and of 0.2 has stored. Its tests share the programs.
func TestData(t *testing.T) {
	tier.Set(t, tier.CI)
	b := buildBinaries(t, release.V0_1, release.V0_2, release.Last)
	t.Run("ReadBack", b.testReadBack)
	t.Run("LibraryMetrics", b.testLibraryMetrics)
	if !tier.AtNight() {
		return
	}
	t.Run("UpgradeKilledAtEveryStep", b.testUpgradeKilledAtEveryStep)
	t.Run("UpgradeBesideRunningProcess", b.testUpgradeWithRunningProcess)
	t.Run("UpgradeRejectsBadInput", b.testUpgradeRejectsBadInput)
	t.Run("UpgradeAfterForeignWrite", b.testUpgradeAfterForeignWrite)
	t.Run("UpgradeLargeHistory", b.testUpgradeLargeHistory)
	t.Run("ReshardKeepsHistory", b.testReshardKeepsHistory)
}

func (b binaries) testReadBack(t *testing.T) {
	for _, tc := range []struct {
		commit           release.Commit
		segments, format int
		compact          bool
	}{
		{release.V0_1, 0, 1, true},
		{release.V0_1, 1, 1, false},
		{release.V0_2, 0, 2, true},
		{release.V0_2, 1, 3, true},
	} {
		t.Run(fmt.Sprintf("%s,format=%d,segments=%d", tc.commit.Name(), tc.format, tc.segments), func(t *testing.T) {
			s := newSite(t, tc.segments)
			w := s.newWriter(b.proxies[tc.commit])
			w.fill(tc.compact)
			commit := w.crash(tc.commit == release.V0_1)
			require.Equal(t, tc.format, s.format())

			spool := "--spool=" + filepath.Join(t.TempDir(), "spool")
			if tc.format == 1 {
				_, err := metaetcd.New(s.ctx, s.Config())
				require.ErrorIs(t, err, metaetcd.ErrTopologyFormat)
				require.ErrorContains(t, err, "metaetcd upgrade")
				require.Contains(t, succeeds(t, s.command(b.today, "upgrade", "--yes", spool)), "format 2, upgraded")
				require.Equal(t, 2, s.format())
				succeeds(t, s.command(b.today, "check"))
			}
			before := s.revisions()
			require.Contains(t, succeeds(t, s.command(b.today, "upgrade")), "already current")
			require.Equal(t, before, s.revisions())

			commit(s.decidedRevision(w.model))
			s.verifyAndContinue(b, w.model)
			require.Less(t, w.model.revision(), int64(format.CutGap), "the first clock has skipped revisions, as after a rollback")
		})
	}
}

// format returns the format that the first member has recorded.
func (s *site) format() int {
	resp, err := s.Members[0].DirectClient(s.t).Get(s.ctx, "\x00topology")
	require.NoError(s.t, err)
	var topology struct{ Format int }
	require.NoError(s.t, json.Unmarshal(resp.Kvs[0].Value, &topology))
	return topology.Format
}

// decidedRevision returns the revision of the transaction that crash left.
func (s *site) decidedRevision(m *model) int64 {
	c := s.Client(s.t)
	defer c.Close()
	found := get(s.ctx, s.t, c, spread("key", 0))
	require.Len(s.t, found, 1)
	require.Greater(s.t, found[0].Mod, m.revision())
	return found[0].Mod
}

// verifyAndContinue is continueHistory, followed by the command's check.
func (s *site) verifyAndContinue(b binaries, m *model) {
	s.continueHistory(m)
	succeeds(s.t, s.command(b.today, "check"))
}

// continueHistory reads the whole history, then writes to every old key,
// revokes every old lease and compacts, and reads the history again.
func (s *site) continueHistory(m *model) {
	t := s.t
	s.verify(m)

	c := s.Client(t)
	for _, kv := range sorted(m.state) {
		resp, err := c.Txn(s.ctx).If(
			clientv3.Compare(clientv3.Version(kv.Key), "=", kv.Version),
			clientv3.Compare(clientv3.ModRevision(kv.Key), "=", kv.Mod),
		).Then(clientv3.OpPut(kv.Key, "today", clientv3.WithIgnoreLease())).Commit()
		require.NoError(t, err)
		require.True(t, resp.Succeeded, kv.Key)
		require.Greater(t, resp.Header.Revision, m.revision())
		m.put(resp.Header.Revision, kv.Key, "today", kv.Lease)
	}
	ctx, cancel := context.WithCancel(s.ctx)
	defer cancel()
	watch := c.Watch(ctx, "", clientv3.WithPrefix(), clientv3.WithRev(m.revision()+1))
	for id := range m.leases {
		_, err := c.KeepAliveOnce(s.ctx, id)
		require.NoError(t, err)
		_, err = c.Revoke(s.ctx, id)
		require.NoError(t, err)
	}
	clear(m.leases)
	resp, err := c.Txn(s.ctx).Then(puts("key", "across members", 0, 12)...).Commit()
	require.NoError(t, err)
	old := m.changes[len(m.changes)*9/10].KV.Mod
	m.follow(t, watch, resp.Header.Revision)
	for _, kv := range m.state {
		require.Zero(t, kv.Lease, "%s outlived its lease", kv.Key)
	}
	if old > m.compacted {
		_, err = c.Compact(s.ctx, old)
		require.NoError(t, err)
		m.compacted = old
	}
	require.NoError(t, c.Close())

	s.verify(m)
}
