package format

import (
	"testing"

	"github.com/stretchr/testify/require"
)

// These encodings are stored on users' disks and must stay readable.

func TestTopologyWithRulesGolden(t *testing.T) {
	requireTopology(t, `{"format":4,"cluster_id":"7","member":"a","members":[{"number":1,"name":"a"},{"number":2,"name":"b"}],`+
		`"compacted":1,"slots":64,"segments":0,"separator":47,"coordinator_id":"1",`+
		`"placement":[{"prefix":"/p/","members":["a"],"segments":3},{"start":"x","end":"y\\xff"}]}`,
		TopologyRecord{
			Format: 4, ClusterID: 7, Member: "a", Members: []TopologyMember{{1, "a"}, {2, "b"}}, Compacted: 1, Slots: 64, Separator: '/', CoordinatorID: 1,
			Placement: []TopologyRule{{Prefix: "/p/", Members: []string{"a"}, Segments: 3}, {Start: "x", End: "y\xff"}},
		})
}

// Member b has replaced member a, and the move has not finished yet.
func TestReshardedTopologyGolden(t *testing.T) {
	from := Layout{Format: 3, Members: []TopologyMember{{1, "a"}}, Slots: 64, Segments: 2, Separator: '/'}
	to := Layout{Format: 2, Members: []TopologyMember{{2, "b"}}, Slots: 32, Separator: '/'}
	const (
		encodedFrom = `{"format":3,"members":[{"number":1,"name":"a"}],"slots":64,"segments":2,"separator":47}`
		encodedTo   = `{"format":2,"members":[{"number":2,"name":"b"}],"slots":32,"segments":0,"separator":47}`
		digest      = "7f3dc0bd765905c1a8a0a5af"
	)
	require.Equal(t, digest, from.Digest())
	requireTopology(t, `{"format":5,"cluster_id":"7","member":"b","members":[{"number":2,"name":"b"}],`+
		`"compacted":2,"slots":32,"segments":0,"separator":47,"coordinator_id":"1",`+
		`"resharding":{"version":3,"first":21,"start":{"2":9},"other":`+encodedFrom+`,"stage":"purging","layout_format":2,"compacted_revision":15,`+
		`"past":[{"version":2,"first":11,"start":{"1":30},"other":`+encodedTo+`,"layout":`+encodedFrom+`,"last":20,"end":{"1":50}}],`+
		`"endpoints":{"a":["a:2379"],"b":["b:2379"]},"removed":["a"],"digests":["`+digest+`"],"last_number":2}}`,
		TopologyRecord{
			Format: 5, ClusterID: 7, Member: "b", Members: to.Members, Compacted: 2, Slots: 32, Separator: '/', CoordinatorID: 1,
			Resharding: &Resharding{
				Version: 3, First: 21, Start: map[int]int64{2: 9}, Other: &from, Stage: StagePurging, LayoutFormat: 2, CompactedRevision: 15,
				Past:      []PastPeriod{{Version: 2, First: 11, Start: map[int]int64{1: 30}, Other: &to, Layout: from, Last: 20, End: map[int]int64{1: 50}}},
				Endpoints: map[string][]string{"a": {"a:2379"}, "b": {"b:2379"}}, Removed: []string{"a"}, Digests: []string{digest}, LastNumber: 2,
			},
		})
}

func requireTopology(t *testing.T, encoded string, want TopologyRecord) {
	t.Helper()
	require.Equal(t, encoded, string(want.Encode()))
	got, err := ParseTopology([]byte(encoded))
	require.NoError(t, err)
	require.Equal(t, want, got)
}

// Member a, the home, was replaced, and member b has become the home.
func TestCutTopologyGolden(t *testing.T) {
	cut, err := twoMembers().AfterCut(CutSpec{
		Members:   map[string]*Replacement{"a": {Number: 3, EtcdID: "ff", Run: "r", Endpoints: []string{"new:2379"}}},
		Home:      "b",
		Floor:     25,
		Version:   3,
		Endpoints: map[string][]string{"a": {"a:2379"}, "b": {"b:2379"}},
	}, Boundary{Last: 20, Compacted: 15, Revisions: map[string]int64{"a": 9, "b": 50}})
	require.NoError(t, err)
	requireTopology(t, `{"format":6,"cluster_id":"7","member":"b",`+
		`"members":[{"number":3,"name":"a"},{"number":2,"name":"b"}],`+
		`"compacted":2,"slots":64,"segments":0,"separator":47,"coordinator_id":"1",`+
		`"resharding":{"version":3,"first":1000000026,"start":{"2":50,"3":9},"layout_format":2,"compacted_revision":15,`+
		`"past":[{"version":1,"first":0,"layout":{"format":2,`+
		`"members":[{"number":1,"name":"a"},{"number":2,"name":"b"}],"slots":64,"segments":0,"separator":47},`+
		`"last":1000000025,"end":{"2":50}}],`+
		`"endpoints":{"a":["new:2379"],"b":["b:2379"]},"etcd_ids":{"a":"ff"},"last_number":3,`+
		`"cuts":{"a":{"since":1000000026,"start":9,"run":"r"}}}}`, cut)
}
