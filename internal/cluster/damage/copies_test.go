package damage

import (
	"encoding/json"
	"fmt"
	"testing"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.uber.org/zap"

	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/log/mergedlog"
	"github.com/metaetcd/metaetcd/internal/testutil/etcdfake"
)

// keepers is the members of a meta cluster, and a process that follows them.
type keepers struct {
	t        *testing.T
	topology format.TopologyRecord
	etcds    []*etcdfake.Server // member number i+1 is at i
	monitor  *Monitor
}

func newKeepers(t *testing.T, members int) *keepers {
	k := &keepers{t: t, monitor: NewMonitor(zap.NewNop())}
	for i := range members {
		etcd := etcdfake.New(uint64(i + 1))
		etcdfake.SeedMember(t, etcd, 1, 0, 1)
		etcdfake.Seed(t, etcd, format.KeyTopology, []byte("{}"))
		k.etcds = append(k.etcds, etcd)
		k.topology.Members = append(k.topology.Members, format.TopologyMember{Number: i + 1, Name: fmt.Sprintf("m%02d", i+1)})
	}
	k.monitor.Follow(k.topology, etcdfake.New(100).Client(nil))
	for i, etcd := range k.etcds {
		k.monitor.Guard(i+1).Attach(etcd.Client(nil), func() {})
	}
	return k
}

// round lets the process follow all members and update their copies. It returns the
// number of bytes in the copies that it has written.
func (k *keepers) round() (written int) {
	before := make([]int64, len(k.etcds))
	for i, etcd := range k.etcds {
		before[i] = etcd.Revision()
		k.monitor.Guard(i+1).Followed(0, mergedlog.MemberState{Rev: before[i], Epoch: 1, Clock: 1})
	}
	require.NoError(k.t, k.monitor.Flush(k.t.Context()))
	for i, etcd := range k.etcds {
		if etcd.Revision() > before[i] {
			written += len(etcd.Get(format.KeySeen))
		}
	}
	return written
}

// gather returns what a command learns from the copies on some members alone.
func (k *keepers) gather(numbers ...int) Witnesses {
	members := map[string]pb.KVClient{}
	for _, number := range numbers {
		members[k.topology.Members[number-1].Name] = k.etcds[number-1].Client(nil)
	}
	seen, err := Gather(k.t.Context(), k.topology, nil, members)
	require.NoError(k.t, err)
	return seen
}

func TestCopiesGrowLinearly(t *testing.T) {
	few, many := newKeepers(t, 8).round(), newKeepers(t, 64).round()
	require.Positive(t, few)
	require.Less(t, many, 9*few)
}

func TestEachWitnessIsOnSevenOtherMembers(t *testing.T) {
	for _, members := range []int{2, 8, 9, 20} {
		k := newKeepers(t, members)
		k.round()
		copies := map[int]int{}
		for keeper := 1; keeper <= members; keeper++ {
			for number, w := range k.gather(keeper) {
				if w.Epoch > 0 {
					copies[number]++
				}
			}
		}
		for number := 1; number <= members; number++ {
			require.Equal(t, min(members-1, 7), copies[number], "member %d of %d", number, members)
		}
	}
}

func TestEveryMemberKeepsEvidenceOfDamage(t *testing.T) {
	k := newKeepers(t, 20)
	k.round()
	k.monitor.Guard(20).ForeignWrite(99, putOf("k"))
	k.round()
	for keeper := 1; keeper < 20; keeper++ {
		require.NotNil(t, k.gather(keeper)[20].Foreign, "on member %d", keeper)
	}
}

// Writing a copy takes a revision, which other members' copies then lack.
func TestCopiesComeToRest(t *testing.T) {
	k := newKeepers(t, 30)
	for range 50 {
		etcdfake.Seed(t, k.etcds[0], format.KeyCompacted, format.Number(0))
		k.round()
	}
	for range 30 {
		k.round()
	}
	for range 100 {
		require.Zero(t, k.round())
	}
}

// Release 0.5 stored all witnesses in each copy.
func TestCopiesOfAllWitnesses(t *testing.T) {
	k := newKeepers(t, 20)
	k.round()
	k.round()
	all := witnessCopy{Version: k.topology.Version(), Witnesses: k.monitor.layout().witnesses()}
	value, err := json.Marshal(all)
	require.NoError(t, err)
	for _, etcd := range k.etcds {
		etcdfake.Seed(t, etcd, format.KeySeen, value)
	}
	require.Equal(t, all.Witnesses[20].Revision, k.gather(1)[20].Revision)
}
