package rules_test

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"pgregory.net/rapid"

	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/command/node/nodetest"
	. "github.com/metaetcd/metaetcd/cmd/metaetcd/internal/command/node/rules"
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
		usual   = func(*Databases) {}
		resting = func(d *Databases) { d.Resting = true }
		lagging = func(d *Databases) { d.Whole = false }
		cramped = func(d *Databases) { d.Room = RoomToDefragment(37*megabyte, 4, 25*megabyte) }
		away    = func(d *Databases) { d.Statuses[2] = nil }
		voting  = func(d *Databases) { d.Statuses[2].Leader = 3 }
		broken  = func(d *Databases) { d.Statuses[2].Errors = []string{"memberID:3 alarm:CORRUPT"} }
		failing = func(d *Databases) { d.Failing = true }
	)
	after := func(turns time.Duration) func(*Databases) {
		return func(d *Databases) { d.Idle = turns * TurnTime }
	}
	// A server is IN-USE/SIZE, and ours begins with a *.
	for _, row := range []struct {
		name, servers string
		alarm         bool
		adjust        func(*Databases)
		want          Action
		says          string
	}{
		{"little is free", "50/140 *50/140 50/140", false, usual, Run, ""},
		{"most is free", "50/160 *50/160 50/160", false, usual, Defragment, ""},
		{"the second follower waits", "50/160 50/160 *50/160", false, usual, Run, ""},
		{"so does the leader", "*50/160 50/50 50/160", false, usual, Run, ""},
		{"which then hands over", "*50/160 50/50 50/50", false, usual, HandOver, ""},
		{"unless it could not use that", "*50/160 50/50 50/50", false, failing, Run, ""},
		{"an unused turn passes on", "50/160 50/160 *50/160", false, after(1), Defragment, ""},
		{"and is over for the first", "50/160 *50/160 50/160", false, after(1), Run, ""},
		{"it reaches the leader", "*50/160 50/160 50/160", false, after(2), HandOver, ""},
		{"and comes back", "50/160 *50/160 50/160", false, after(3), Defragment, ""},
		{"near the quota, a little is enough", "900/900 *930/960 900/900", false, usual, Defragment, ""},
		{"once an hour", "900/900 *930/960 900/900", false, resting, Run, ""},
		{"unless it is full", "900/900 *930/990 900/900", true, resting, Defragment, ""},
		{"or mostly free", "900/900 *100/960 900/900", false, resting, Defragment, ""},
		{"but not too little", "900/900 *940/960 900/900", false, usual, Run, ""},
		{"nor further from it", "900/900 *800/940 900/900", false, usual, Run, ""},
		{"the disk is full", "50/160 *50/160 50/160", false, cramped, Wait, "has 25 MB free, and needs 297 MB"},
		{"a leader without room stays", "*50/160 50/50 50/50", false, cramped, Wait, "no room"},
		{"a server is silent", "50/160 *50/160 50/160", false, away, Run, ""},
		{"or lags", "50/160 *50/160 50/160", false, lagging, Run, ""},
		{"or has another leader", "50/160 *50/160 50/160", false, voting, Run, ""},
		{"or is corrupt", "50/160 *50/160 50/160", false, broken, Run, ""},
		{"a sole server is left alone", "*50/990", false, usual, Run, ""},
		{"until it is full", "*50/1000", true, usual, Defragment, ""},
		{"all have space again", "*960/960 960/960 960/960", true, usual, Disarm, ""},
		{"only the leader's node disarms", "960/960 *960/960 960/960", true, usual, Run, ""},
		{"one is still large", "*900/900 900/900 900/1000", true, usual, Run, "another node"},
		{"or may be", "*900/900 900/900 900/900", true, away, Run, "member reclaim"},
		{"nothing is free", "*980/980 980/980 980/980", true, usual, Run, "member reclaim"},
	} {
		t.Run(row.name, func(t *testing.T) {
			d := Databases{Whole: true, Room: nodetest.Plenty}
			for i, text := range strings.Fields(row.servers) {
				sizes, own := strings.CutPrefix(text, "*")
				if own {
					d.Self = i
				}
				var inUse, size int64
				_, err := fmt.Sscanf(sizes, "%d/%d", &inUse, &size)
				require.NoError(t, err)
				d.Statuses = append(d.Statuses, statusOf(i, inUse, size))
				if row.alarm {
					d.Statuses[i].Errors = []string{noSpace}
				}
			}
			row.adjust(&d)
			got := DecideSpace(d)
			require.Equal(t, row.want, got.Action)
			require.Contains(t, got.Message(), row.says)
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
			var decisions []Decision
			for i, st := range statuses {
				room := RoomToDefragment(st.DbSizeInUse, 4, uint64(disks[i]))
				decisions = append(decisions, DecideSpace(Databases{Statuses: statuses, Self: i, Whole: true, Room: room}))
			}
			if !applySpace(t, decisions, statuses, disks) {
				advised := slices.ContainsFunc(decisions, func(d Decision) bool { return d.Remedy != "" })
				require.True(t, len(statuses[0].Errors) == 0 || (advised && !curable))
				return
			}
		}
		t.Fatal(restless)
	})
}

// applySpace checks and carries out what all nodes have decided at one moment.
func applySpace(t *rapid.T, decisions []Decision, statuses []*pb.StatusResponse, disks []int64) (acted bool) {
	turns := 0
	for i, d := range decisions {
		switch own := statuses[i]; d.Action {
		case Defragment:
			turns++
			require.Greater(t, disks[i], own.DbSizeInUse, "the disk fills up")
			require.True(t, len(statuses) == 1 || !IsLeader(own), "the leader stalls")
			own.DbSize = own.DbSizeInUse
		case HandOver:
			turns++
			for _, st := range statuses {
				st.Leader = d.Target
			}
		case Disarm:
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
