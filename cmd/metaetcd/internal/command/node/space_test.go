package node

import (
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"pgregory.net/rapid"
)

const (
	megabyte  = 1_000_000
	testQuota = 1000 * megabyte
	noSpace   = "memberID:1 alarm:NOSPACE"
)

// statusOf returns the status of server i, whose sizes are in megabytes. The first leads.
func statusOf(i int, inUse, size int64) *pb.StatusResponse {
	return &pb.StatusResponse{
		Header: &pb.ResponseHeader{MemberId: uint64(i + 1)}, Leader: 1,
		DbSizeInUse: inUse * megabyte, DbSize: size * megabyte, DbSizeQuota: testQuota,
	}
}

func TestDecideSpace(t *testing.T) {
	var (
		usual   = func(*databases) {}
		resting = func(d *databases) { d.resting = true }
		lagging = func(d *databases) { d.whole = false }
		cramped = func(d *databases) { d.room = roomToDefragment(37*megabyte, 4, 25*megabyte) }
		away    = func(d *databases) { d.statuses[2] = nil }
		voting  = func(d *databases) { d.statuses[2].Leader = 3 }
		broken  = func(d *databases) { d.statuses[2].Errors = []string{"memberID:3 alarm:CORRUPT"} }
		failing = func(d *databases) { d.failing = true }
	)
	after := func(turns time.Duration) func(*databases) {
		return func(d *databases) { d.idle = turns * turnTime }
	}
	// A server is IN-USE/SIZE, and ours begins with a *.
	for _, row := range []struct {
		name, servers string
		alarm         bool
		adjust        func(*databases)
		want          action
		says          string
	}{
		{"little is free", "50/140 *50/140 50/140", false, usual, run, ""},
		{"most is free", "50/160 *50/160 50/160", false, usual, defragment, ""},
		{"the second follower waits", "50/160 50/160 *50/160", false, usual, run, ""},
		{"so does the leader", "*50/160 50/50 50/160", false, usual, run, ""},
		{"which then hands over", "*50/160 50/50 50/50", false, usual, handOver, ""},
		{"unless it could not use that", "*50/160 50/50 50/50", false, failing, run, ""},
		{"an unused turn passes on", "50/160 50/160 *50/160", false, after(1), defragment, ""},
		{"and is over for the first", "50/160 *50/160 50/160", false, after(1), run, ""},
		{"it reaches the leader", "*50/160 50/160 50/160", false, after(2), handOver, ""},
		{"and comes back", "50/160 *50/160 50/160", false, after(3), defragment, ""},
		{"near the quota, a little is enough", "900/900 *930/960 900/900", false, usual, defragment, ""},
		{"once an hour", "900/900 *930/960 900/900", false, resting, run, ""},
		{"unless it is full", "900/900 *930/990 900/900", true, resting, defragment, ""},
		{"or mostly free", "900/900 *100/960 900/900", false, resting, defragment, ""},
		{"but not too little", "900/900 *940/960 900/900", false, usual, run, ""},
		{"nor further from it", "900/900 *800/940 900/900", false, usual, run, ""},
		{"the disk is full", "50/160 *50/160 50/160", false, cramped, wait, "has 25 MB free, and needs 297 MB"},
		{"a leader without room stays", "*50/160 50/50 50/50", false, cramped, wait, "no room"},
		{"a server is silent", "50/160 *50/160 50/160", false, away, run, ""},
		{"or lags", "50/160 *50/160 50/160", false, lagging, run, ""},
		{"or has another leader", "50/160 *50/160 50/160", false, voting, run, ""},
		{"or is corrupt", "50/160 *50/160 50/160", false, broken, run, ""},
		{"a sole server is left alone", "*50/990", false, usual, run, ""},
		{"until it is full", "*50/1000", true, usual, defragment, ""},
		{"all have space again", "*960/960 960/960 960/960", true, usual, disarm, ""},
		{"only the leader's node disarms", "960/960 *960/960 960/960", true, usual, run, ""},
		{"one is still large", "*900/900 900/900 900/1000", true, usual, run, "another node"},
		{"or may be", "*900/900 900/900 900/900", true, away, run, "member reclaim"},
		{"nothing is free", "*980/980 980/980 980/980", true, usual, run, "member reclaim"},
	} {
		t.Run(row.name, func(t *testing.T) {
			d := databases{whole: true, room: plenty}
			for i, text := range strings.Fields(row.servers) {
				sizes, own := strings.CutPrefix(text, "*")
				if own {
					d.self = i
				}
				var inUse, size int64
				_, err := fmt.Sscanf(sizes, "%d/%d", &inUse, &size)
				require.NoError(t, err)
				d.statuses = append(d.statuses, statusOf(i, inUse, size))
				if row.alarm {
					d.statuses[i].Errors = []string{noSpace}
				}
			}
			row.adjust(&d)
			got := decideSpace(d)
			require.Equal(t, row.want, got.action)
			require.Contains(t, got.message(), row.says)
		})
	}
}

// Whatever the sizes and the disks of a full cluster, the nodes take turns, fill no disk,
// and come to an end: the alarm is gone, or a node names a remedy.
func TestNodesFreeAFullClusterOrSayWhyNot(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		var statuses []*pb.StatusResponse
		var disks []int64
		curable := true
		for i := range rapid.IntRange(1, 5).Draw(t, "servers") {
			size := rapid.Int64Range(900, 1100).Draw(t, "size")
			inUse := size - rapid.Int64Range(0, 800).Draw(t, "free")
			statuses = append(statuses, statusOf(i, inUse, size))
			statuses[i].Errors = []string{noSpace}
			disks = append(disks, rapid.SampledFrom([]int64{2000, 2000, 2000, 25}).Draw(t, "disk")*megabyte)
			curable = curable && inUse <= 940 && disks[i] > testQuota
		}
		for range len(statuses) + 3 { // once for each server, the handover, the alarm, and the end
			var decisions []decision
			for i, st := range statuses {
				room := roomToDefragment(st.DbSizeInUse, 4, uint64(disks[i]))
				decisions = append(decisions, decideSpace(databases{statuses: statuses, self: i, whole: true, room: room}))
			}
			if !applySpace(t, decisions, statuses, disks) {
				advised := slices.ContainsFunc(decisions, func(d decision) bool { return d.remedy != "" })
				require.True(t, len(statuses[0].Errors) == 0 || (advised && !curable))
				return
			}
		}
		t.Fatal(restless)
	})
}

// applySpace checks and carries out what all nodes have decided at one moment.
func applySpace(t *rapid.T, decisions []decision, statuses []*pb.StatusResponse, disks []int64) (acted bool) {
	turns := 0
	for i, d := range decisions {
		switch own := statuses[i]; d.action {
		case defragment:
			turns++
			require.Greater(t, disks[i], own.DbSizeInUse, "the disk fills up")
			require.True(t, len(statuses) == 1 || !isLeader(own), "the leader stalls")
			own.DbSize = own.DbSizeInUse
		case handOver:
			turns++
			for _, st := range statuses {
				st.Leader = d.target
			}
		case disarm:
			acted = true
			for _, st := range statuses {
				require.Less(t, st.DbSize, st.DbSizeQuota, "the alarm returns at once")
				st.Errors = nil
			}
		}
	}
	require.LessOrEqual(t, turns, 1, "two servers stall together")
	return acted || turns > 0
}

func TestFailedActionBacksOffAndIsReported(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m := newMetrics()
		failing := func() (sum float64) {
			families, err := m.registry.Gather()
			require.NoError(t, err)
			for _, f := range families {
				for _, series := range f.Metric {
					if f.GetName() == "metaetcd_node_action_failing" {
						sum += series.GetGauge().GetValue()
					}
				}
			}
			return sum
		}
		b, cause := m.newSetback("ash"), errors.New("no space left on device")
		attemptsIn := func(d time.Duration) (n int) {
			for range d / time.Minute {
				require.Equal(t, cause, b.try(defragment, upkeepPaces[defragment], func() error {
					n++
					return cause
				}))
				time.Sleep(time.Minute)
			}
			return n
		}
		require.Equal(t, 6, attemptsIn(30*time.Minute))
		attemptsIn(12 * time.Hour)
		require.Equal(t, 3, attemptsIn(3*time.Hour))
		require.EqualValues(t, 1, failing())

		require.NoError(t, b.try(disarm, upkeepPaces[disarm], func() error { return nil }), "another action does not wait")
		require.Zero(t, failing())
	})
}
