package topology_test

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/metaetcd/metaetcd/internal/cluster/topology"
	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/testutil/etcdfake"
)

// requireRefused checks that neither a creation nor an import writes anything.
func (w *etcdSet) requireRefused(t *testing.T, ms []topology.Member, spec topology.Spec, kind error, text string) {
	t.Helper()
	before := w.revisions()
	_, opening := w.open(t.Context(), ms, spec)
	_, importing := topology.BeginImport(t.Context(), w.coordinator.Client(nil), ms, spec, "source")
	for _, err := range []error{opening, importing} {
		require.ErrorIs(t, err, kind)
		require.ErrorContains(t, err, text)
	}
	require.Equal(t, before, w.revisions())
}

func TestOutdatedServersFormNoNewMetaCluster(t *testing.T) {
	for _, outdated := range []string{"3.5.0", "3.5.21", "3.6.0-rc.1", "3.6.1"} {
		w := newEtcdSet("a", "b")
		ms := w.members(nil, "a", "b")
		oldCoordinator := topology.Spec{Slots: 8, CoordinatorVersion: version(outdated)}
		w.requireRefused(t, ms, oldCoordinator, topology.ErrVersion, outdated)
		ms[1].Version = version(outdated)
		w.requireRefused(t, ms, topology.Spec{Slots: 8}, topology.ErrVersion, "member b")

		_, err := w.open(t.Context(), w.members(nil, "a", "b"), topology.Spec{Slots: 8})
		require.NoError(t, err)
		_, err = w.open(t.Context(), ms, oldCoordinator)
		require.NoError(t, err, "stored data must open on %s", outdated)
	}
}

func TestNewMembersNeedPlainNames(t *testing.T) {
	for _, name := range []string{"b c", "b;reboot", "b\x1b[2J", "b\n", "-b", ".b", "b/c", "bä"} {
		w := newEtcdSet("a", name)
		w.requireRefused(t, w.members(nil, "a", name), topology.Spec{Slots: 8}, topology.ErrConfig, "letters, digits and ._-")
	}
}

func TestRecordedNamesStayValid(t *testing.T) {
	const recorded = "ash tree"
	w := newEtcdSet("a")
	_, err := w.open(t.Context(), w.members(nil, "a"), topology.Spec{Slots: 8})
	require.NoError(t, err)
	etcd := w.etcds["a"]
	record, err := format.ParseTopology(etcd.Get(format.KeyTopology))
	require.NoError(t, err)
	record.Member = recorded
	record.Members[0].Name = recorded
	etcdfake.Seed(t, etcd, format.KeyTopology, record.Encode())

	info, err := w.open(t.Context(), []topology.Member{{Name: recorded, KV: etcd.Client(nil)}}, topology.Spec{Slots: 8})
	require.NoError(t, err)
	require.Equal(t, []string{recorded}, info.Names)
}
