package replace

// The tests that need running processes are in package engine.

import (
	"testing"

	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/api/v3/mvccpb"

	"github.com/metaetcd/metaetcd/internal/admin/freeze"
	"github.com/metaetcd/metaetcd/internal/format"
)

// threeMembers returns a cutter that replaces some of a, b and c, of which a is the
// home. other names the members of a move's next layout.
func threeMembers(lost []string, other ...string) (*cutter, *view) {
	c := &cutter{surveyor: &surveyor{targets: map[string]*etcd{}}, intent: intent{Targets: map[string]intendedEtcd{}}}
	state := &format.Resharding{Version: 2, LastNumber: 3}
	v := &view{base: format.TopologyRecord{Compacted: 1, Resharding: state}}
	for i, name := range []string{"a", "b", "c"} {
		v.base.Members = append(v.base.Members, format.TopologyMember{Number: i + 1, Name: name})
		v.members = append(v.members, &etcd{Name: name})
	}
	if len(other) > 0 {
		state.Other = &format.Layout{}
	}
	for _, name := range other {
		state.Other.Members = append(state.Other.Members,
			format.TopologyMember{Number: v.base.NumberOf(name), Name: name})
	}
	for _, name := range lost {
		c.targets[name], c.intent.Targets[name] = &etcd{}, intendedEtcd{}
	}
	return c, v
}

func TestCutCommitsWhereEveryRebuildMeetsIt(t *testing.T) {
	for _, tc := range []struct {
		lost, other []string
		want        string
	}{
		{lost: []string{"b"}, other: []string{"c"}, want: "a"},
		{lost: []string{"a"}, want: "b"},
		{lost: []string{"a"}, other: []string{"a", "c"}, want: "c"},
		{lost: []string{"a", "b", "c"}, want: "a"},
	} {
		c, v := threeMembers(tc.lost, tc.other...)
		require.Equal(t, tc.want, c.nextHome(v), "%+v", tc)
	}
}

func TestEachFreezeGivesAnotherVersion(t *testing.T) {
	c, v := threeMembers([]string{"a", "c"})
	v.States = make([]freeze.State, len(v.members))
	// The lost home may have committed a third version in the second freeze.
	epoch, last := format.FreezeEpoch(format.NextEpoch(format.FreezeEpoch(1))), int64(3)
	for range 3 {
		epoch = format.FreezeEpoch(format.NextEpoch(epoch))
		spec := c.spec(v, epoch, "b")
		require.Greater(t, spec.Version, last)
		require.Equal(t, []int{4, 5}, []int{spec.Members["a"].Number, spec.Members["c"].Number})
		last = spec.Version
	}
}

func TestForeignRecordsAreInvalid(t *testing.T) {
	const limit = 100
	slot, lock := string(format.SlotKey(3)), format.Holder{Primary: 1}.Value()
	for key, own := range map[string][]byte{
		format.KeyCompacted:                   format.Number(limit),
		format.KeyLock:                        lock,
		format.KeyFence:                       format.Pair(1, limit),
		format.KeyClock:                       format.ClockRecord{Highest: limit}.Value(),
		format.KeyMove:                        format.MoveRecord{}.Encode(),
		slot:                                  lock,
		string(format.LeaseKey(1)):            format.LeaseRecord{Grant: 1}.Encode(),
		string(format.TxnKey(format.TxnID{})): format.Decision{Aborted: true}.Value(),
	} {
		require.True(t, isValid(&mvccpb.KeyValue{Key: []byte(key), Value: own}, limit), "%q", key)
		require.False(t, isValid(&mvccpb.KeyValue{Key: []byte(key), Value: []byte("text")}, limit), "%q", key)
	}
	require.False(t, isValid(&mvccpb.KeyValue{Key: []byte(slot), Value: format.Number(limit + 1)}, limit))
}
