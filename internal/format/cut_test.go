package format

import (
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

func twoMembers() TopologyRecord {
	return TopologyRecord{
		Format: 2, ClusterID: 7, Member: "b", Members: []TopologyMember{{1, "a"}, {2, "b"}},
		Compacted: 1, Slots: 64, Separator: '/', CoordinatorID: 1,
	}
}

func boundaryAt(last int64) Boundary {
	return Boundary{Last: last, Revisions: map[string]int64{"a": 30, "b": 50}}
}

// afterCut also checks that the cut leaves t alone, and can be stored.
func afterCut(t *testing.T, from TopologyRecord, c CutSpec, b Boundary) TopologyRecord {
	t.Helper()
	before := from.Encode()
	next, err := from.AfterCut(c, b)
	require.NoError(t, err)
	require.Equal(t, string(before), string(from.Encode()))
	parsed, err := ParseTopology(next.Encode())
	require.NoError(t, err)
	require.Equal(t, next, parsed)
	return next
}

func TestCutsOutliveLaterVersions(t *testing.T) {
	replaced := afterCut(t, twoMembers(),
		CutSpec{Members: map[string]*Replacement{"a": {Number: 3, EtcdID: "ff", Run: "r"}}}, boundaryAt(20))
	require.Equal(t, "a", replaced.Home())
	require.EqualValues(t, 2, replaced.Version())
	require.EqualValues(t, CutGap+21, replaced.Since("a"))
	require.Zero(t, replaced.Since("b"))

	repaired := afterCut(t, replaced, CutSpec{Members: map[string]*Replacement{"a": nil}}, boundaryAt(CutGap+30))
	require.Equal(t, map[string]Cut{"a": {Since: 2*CutGap + 31, Start: 30, Run: "r"}}, repaired.State().Cuts)
	require.Equal(t, replaced.Members, repaired.Members)
	for _, p := range repaired.State().Past {
		require.Equal(t, map[int]int64{2: 50}, p.End)
		require.NotContains(t, p.Start, 3)
	}

	// The cut stays for as long as any period names the member.
	alone := repaired
	alone.Members, alone.Compacted = repaired.Members[1:], 2
	b := boundaryAt(3 * CutGap)
	b.Compacted = 3 * CutGap
	alone = repaired.Advance(alone, b)
	require.Equal(t, repaired.State().Cuts, alone.State().Cuts)
	b.Last, b.Compacted = 3*CutGap+5, 3*CutGap+1
	alone = alone.Advance(alone, b)
	require.Empty(t, alone.State().Cuts)
	require.Equal(t, TopologyFormatCut, alone.Format)
}

func TestCutDuringAMove(t *testing.T) {
	for before, after := range map[Stage]Stage{
		StageCopying: StageAborting, StageAborting: StageAborting, StagePurging: StagePurging,
	} {
		from := twoMembers()
		state, other := from.State(), from.Layout()
		other.Members = []TopologyMember{{1, "a"}, {3, "c"}}
		state.Stage, state.Other, state.LastNumber = before, &other, 3
		from.Format, from.Resharding = TopologyFormatResharded, &state
		next := afterCut(t, from, CutSpec{Members: map[string]*Replacement{"a": {Number: 4}}}, boundaryAt(20))
		require.Equal(t, after, next.State().Stage)
		require.Equal(t, []TopologyMember{{4, "a"}, {3, "c"}}, next.State().Other.Members)
	}
}

func TestImpossibleCuts(t *testing.T) {
	a := map[string]*Replacement{"a": nil}
	for want, c := range map[string]CutSpec{
		"names no member":       {},
		"cannot be cut":         {Members: map[string]*Replacement{"c": nil}},
		"which has been used":   {Members: map[string]*Replacement{"a": {Number: 2}}},
		"duplicate number":      {Members: map[string]*Replacement{"a": {Number: 3}, "b": {Number: 3}}},
		"cannot have version 1": {Members: a, Version: 1},
		"the home":              {Members: a, Home: "c"},
	} {
		_, err := twoMembers().AfterCut(c, boundaryAt(20))
		require.ErrorContains(t, err, want)
	}
	_, err := twoMembers().AfterCut(CutSpec{Members: a}, Boundary{Revisions: map[string]int64{"a": 1}})
	require.ErrorContains(t, err, `the revision of member "b"`)

	cut := afterCut(t, twoMembers(), CutSpec{Members: a}, boundaryAt(20))
	_, err = ParseTopology([]byte(strings.Replace(string(cut.Encode()), `"format":6`, `"format":5`, 1)))
	require.ErrorIs(t, err, ErrMalformed)
}

// Automatic compaction keeps a number of revisions, and must not count the gaps.
func TestCountingBackAcrossCuts(t *testing.T) {
	cut := afterCut(t, twoMembers(), CutSpec{Members: map[string]*Replacement{"a": nil}}, boundaryAt(20))
	cut = afterCut(t, cut, CutSpec{Members: map[string]*Replacement{"b": nil}}, boundaryAt(CutGap+30))
	for n, want := range map[int64]int64{9: 2*CutGap + 31, 10: CutGap + 30, 19: CutGap + 21, 20: 20, 40: 0} {
		require.Equal(t, want, cut.Before(2*CutGap+40, n), n)
	}
	require.EqualValues(t, 10, cut.Before(20, 10))
}
