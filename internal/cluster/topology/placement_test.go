package topology_test

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/metaetcd/metaetcd/internal/cluster/topology"
	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/keyspace"
)

func TestRulesAreRecordedAndAdopted(t *testing.T) {
	rules := []keyspace.Rule{{Prefix: "\xff\"é.", Members: []string{"b", "a"}, Segments: 2}, {Start: "a", End: "b", Members: []string{"b"}}}
	spec := topology.Spec{Slots: 8, Policy: keyspace.Policy{Separator: '.'}, Rules: rules}
	w := newEtcdSet("a", "b")
	created, err := w.open(t.Context(), w.members(nil, "a", "b"), spec)
	require.NoError(t, err)
	require.Equal(t, format.TopologyFormatRules, created.Record.Format)
	require.Equal(t, 8+3*keyspace.BlockSlots, created.Ring.Slots())
	for i, name := range created.Names {
		for _, slot := range created.Ring.SlotsOf(i) {
			require.NotNil(t, w.etcds[name].Get(string(format.SlotKey(slot))))
		}
	}
	before := w.revisions()

	reordered := spec
	reordered.Rules = []keyspace.Rule{rules[1], rules[0]}
	for _, s := range []topology.Spec{{}, reordered} {
		opened, err := w.open(t.Context(), w.members(nil, "a", "b"), s)
		require.NoError(t, err)
		require.Equal(t, created.Ring, opened.Ring)
	}

	for want, other := range map[string][]keyspace.Rule{
		`want the rule for range ["a", "b") on [b] with segments 0: got no placement rules`: nil,
		`got the rule for range ["a", "b") on all members`:                                  {rules[0], {Start: "a", End: "b"}},
		`got no further rule`: rules[1:],
	} {
		spec.Rules = other
		_, err := w.open(t.Context(), w.members(nil, "a", "b"), spec)
		require.ErrorIs(t, err, topology.ErrPolicy)
		require.ErrorContains(t, err, want)
	}
	require.Equal(t, before, w.revisions())
}

func TestBadRulesWriteNothing(t *testing.T) {
	w := newEtcdSet("a")
	before := w.revisions()
	_, err := w.open(t.Context(), w.members(nil, "a"), topology.Spec{Rules: []keyspace.Rule{{Prefix: "p", Members: []string{"b"}}}})
	require.ErrorIs(t, err, topology.ErrConfig)
	require.ErrorContains(t, err, `placement rule for prefix "p"`)
	require.Equal(t, before, w.revisions())
}
