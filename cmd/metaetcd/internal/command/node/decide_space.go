package node

import (
	"slices"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/space"
	"github.com/metaetcd/metaetcd/internal/etcd/wire"
)

// This file has the rules by which nodes defragment their servers, and disarm NOSPACE.
// Only a server's own node knows its disk, so each defragments only that one. They take
// turns by reading the same order from the servers' statuses.

const (
	// turnTime is how long a server may let its turn go by before the next one gets it. Its
	// node may lack the room, or be of release 0.6, which leaves the job to the leader's.
	turnTime = 30 * time.Second
	// minFree is the least that is worth a defragmentation far from the quota.
	minFree = 100_000_000
	// Above crowdedPercent of the quota, it is worth crowdedFreePercent of the file.
	crowdedPercent, crowdedFreePercent = 95, 3
)

// databases is everything that a decision about space depends on.
type databases struct {
	statuses []*pb.StatusResponse // of the listed servers; nil for a server that does not answer, or was not asked
	self     int                  // in statuses, which has that one
	whole    bool                 // all listed servers are voters that have caught up
	room     room                 // to defragment our own
	resting  bool                 // our own has been defragmented within restTime
	failing  bool                 // that has failed, and may not be tried again yet
	idle     time.Duration        // for which the cluster has been settled, with the same queue
}

// decideSpace returns the next step. It is run if there is nothing to do, and wait if our
// server is due, but its disk lacks the room.
func decideSpace(d databases) decision {
	own := d.statuses[d.self]
	// The leader's node speaks for the cluster.
	full := isLeader(own) && space.HasAlarm(own)
	settled := d.isSettled()
	switch {
	case !settled && full:
		return because(run, "the cluster is full, and a server is away or being defragmented").advise("if that lasts, %s", space.Remedy)
	case !settled:
		return decision{action: run}
	case full && !slices.ContainsFunc(d.statuses, func(st *pb.StatusResponse) bool { return !space.Fits(st) }):
		return because(disarm, "all servers have space again")
	case full && d.next() < 0:
		return because(run, "the cluster is full, and a node never compacts").advise("%s", space.Remedy)
	case full && d.next() != d.self:
		return because(run, "the cluster is full; waiting for another node to defragment its server").advise("if that lasts, %s", space.Remedy)
	case d.next() != d.self, d.resting && !space.HasAlarm(own) && !isMostlyFree(own):
		return decision{action: run}
	case !d.room.suffices():
		return because(wait, "no room to defragment: %s", d.room).advise("free or enlarge the disk")
	case isLeader(own) && d.failing: // Otherwise the leadership would go round with the turns.
		return decision{action: run}
	case isLeader(own) && len(d.statuses) > 1:
		successor := d.statuses[(d.self+1)%len(d.statuses)]
		return decision{action: handOver, target: successor.Header.GetMemberId(), why: "the leader is to be defragmented"}
	}
	return because(defragment, "defragmenting")
}

func isLeader(st *pb.StatusResponse) bool { return st.Leader == st.Header.GetMemberId() }

func (d databases) isSettled() bool {
	return d.whole && !slices.ContainsFunc(d.statuses, d.isUnsettled)
}

// isUnsettled reports whether a server is silent, as one is while it is defragmented, or
// follows another leader than ours, or has an error other than NOSPACE.
func (d databases) isUnsettled(st *pb.StatusResponse) bool {
	if st == nil || st.Leader != d.statuses[d.self].Leader {
		return true
	}
	return slices.ContainsFunc(st.Errors, func(text string) bool { return !space.IsAlarm(text) })
}

// queue returns the servers that are due, in the order of their turns. The leader comes last.
func (d databases) queue() []int {
	var followers, leader []int
	for i, st := range d.statuses {
		switch {
		case st == nil || !d.isDue(st):
		case isLeader(st):
			leader = append(leader, i)
		default:
			followers = append(followers, i)
		}
	}
	return append(followers, leader...)
}

// next returns the server whose turn it is, or -1.
func (d databases) next() int {
	queue := d.queue()
	if len(queue) == 0 {
		return -1
	}
	return queue[int(d.idle/turnTime)%len(queue)]
}

// isDue reports whether a server is worth defragmenting. It serves nothing meanwhile, so
// a cluster that cannot spare it waits until its writes have stopped anyway.
func (d databases) isDue(st *pb.StatusResponse) bool {
	free, quota := st.DbSize-st.DbSizeInUse, wire.Quota(st)
	crowded := quota > 0 && st.DbSize > quota/100*crowdedPercent && free >= st.DbSize/100*crowdedFreePercent
	if len(d.statuses) < 3 {
		return crowded && space.HasAlarm(st)
	}
	return crowded || isMostlyFree(st)
}

func isMostlyFree(st *pb.StatusResponse) bool {
	free := st.DbSize - st.DbSizeInUse
	return free > minFree && free > st.DbSize/2
}
