package rules

import (
	"fmt"
	"slices"
	"strings"
)

// This file has what the servers of a cluster answer, and what follows from it.

// Address is where a listed server is.
type Address struct {
	Host         string
	Client, Peer string // URLs
}

// State is what a listed server has answered.
type State int

// The states of a server.
const (
	Silent   State = iota // nothing, or something that is not this server
	Empty                 // its node has no data for it
	Founding              // the same, but the operator has told it to found
	Held                  // its node has data for it, or may have, but runs no etcd
	Running               // etcd
)

// Answer is what a node has just learned about one listed server.
type Answer struct {
	Address
	State State
	Err   error // why it is silent
	// WasEmpty is set if a silent server was empty a few seconds ago. Its node may have
	// just handed the peer port to a new etcd.
	WasEmpty bool

	// A server with data tells these.
	ClusterID uint64
	MemberID  uint64
	Members   RaftList // may be outdated unless Quorum is set
	Quorum    bool     // Members comes from a linearizable read
	Removed   []uint64 // of the members that our data knows, those whose removal its quorum has on record

	// A node tells these while it runs no etcd.
	SameList bool   // its file has the same endpoints as ours
	Index    uint64 // the last committed entry in its log, or 0 if etcd cannot run on that
	Why      string // what it waits for
	Nonce    string // tells it from another machine with its name
}

// RaftMember is an entry of etcd's member list, as etcd encodes it.
type RaftMember struct {
	ID        uint64   `json:"id"`
	PeerURLs  []string `json:"peerURLs"`
	IsLearner bool     `json:"isLearner,omitempty"`
}

// IsAt reports whether m has the peer URL of a.
func (m RaftMember) IsAt(a Address) bool {
	return slices.ContainsFunc(m.PeerURLs, func(u string) bool { return strings.EqualFold(u, a.Peer) })
}

// String returns the peer URLs.
func (m RaftMember) String() string { return strings.Join(m.PeerURLs, ",") }

// RaftList is a member list.
type RaftList []RaftMember

// Where returns a new list of the members that keep accepts.
func (l RaftList) Where(keep func(RaftMember) bool) RaftList {
	return slices.DeleteFunc(slices.Clone(l), func(m RaftMember) bool { return !keep(m) })
}

// Find returns the first member that wanted accepts.
func (l RaftList) Find(wanted func(RaftMember) bool) (RaftMember, bool) {
	if i := slices.IndexFunc(l, wanted); i >= 0 {
		return l[i], true
	}
	return RaftMember{}, false
}

// ByID returns the member with a raft ID.
func (l RaftList) ByID(id uint64) (RaftMember, bool) {
	return l.Find(func(m RaftMember) bool { return m.ID == id })
}

// ByAddress returns the member with the peer URL of a.
func (l RaftList) ByAddress(a Address) (RaftMember, bool) {
	return l.Find(func(m RaftMember) bool { return m.IsAt(a) })
}

// Has reports whether a member has the raft ID.
func (l RaftList) Has(id uint64) bool {
	_, ok := l.ByID(id)
	return ok
}

// IDs returns the raft IDs of the members.
func (l RaftList) IDs() (ids []uint64) {
	for _, m := range l {
		ids = append(ids, m.ID)
	}
	return ids
}

// Voters returns the members that are not learners.
func (l RaftList) Voters() RaftList { return l.Where(func(m RaftMember) bool { return !m.IsLearner }) }

// Answers has an answer for each listed server, in the order of their addresses, or
// a part of those.
type Answers []Answer

// Where returns the servers that keep accepts.
func (all Answers) Where(keep func(Answer) bool) (kept Answers) {
	for _, a := range all {
		if keep(a) {
			kept = append(kept, a)
		}
	}
	return kept
}

// In returns the servers that are in one of the states.
func (all Answers) In(states ...State) Answers {
	return all.Where(func(a Answer) bool { return slices.Contains(states, a.State) })
}

// Of returns the servers that have data of a cluster, whether they run or not.
func (all Answers) Of(clusterID uint64) Answers {
	return all.In(Held, Running).Where(func(a Answer) bool { return a.ClusterID == clusterID })
}

// Quorums returns the servers that have a quorum.
func (all Answers) Quorums() Answers { return all.Where(func(a Answer) bool { return a.Quorum }) }

// listing returns the servers whose member list has a raft member.
func (all Answers) listing(memberID uint64) Answers {
	return all.Where(func(a Answer) bool { return a.Members.Has(memberID) })
}

// includes reports whether one of the servers has the identity of m.
func (all Answers) includes(m RaftMember) bool {
	return slices.ContainsFunc(all, func(a Answer) bool { return a.MemberID == m.ID })
}

// at reports whether one of the servers has the address of m.
func (all Answers) at(m RaftMember) bool {
	return slices.ContainsFunc(all, func(a Answer) bool { return m.IsAt(a.Address) })
}

// Most reports whether some are a majority of all.
func (all Answers) Most(some Answers) bool { return len(some) > len(all)/2 }

// quorumGroup returns the servers that share the quorum of q. A cluster ID is not enough,
// because copies have it too.
func (all Answers) quorumGroup(q Answer) Answers {
	return all.Where(func(a Answer) bool {
		return a.Quorum && a.ClusterID == q.ClusterID && q.Members.Has(a.MemberID) && a.Members.Has(q.MemberID)
	})
}

// LargestQuorumGroup is empty without a quorum. Among equals, the lowest address wins.
func (all Answers) LargestQuorumGroup() (largest Answers) {
	for _, q := range all.Quorums() {
		if group := all.quorumGroup(q); len(group) > len(largest) {
			largest = group
		}
	}
	return largest
}

// Split reports whether the servers have several quorums.
func (all Answers) Split() bool { return len(all.LargestQuorumGroup()) < len(all.Quorums()) }

// CanSpare reports whether the cluster of q keeps a quorum without a raft member.
// etcd's own check allows for members that were active a moment ago.
func (all Answers) CanSpare(q Answer, leaving RaftMember) bool {
	staying := q.Members.Voters().Where(func(m RaftMember) bool { return m.ID != leaving.ID })
	live := staying.Where(all.Of(q.ClusterID).Quorums().includes)
	return leaving.IsLearner || len(live) > len(staying)/2
}

// MayAdopt reports whether the members may adopt a new coordinator. Only one can have
// most of the listed servers, so two never compete.
func (all Answers) MayAdopt(clusterID uint64) bool {
	return !all.Split() && all.Most(all.Of(clusterID).Quorums())
}

// String names the hosts, with the error of each that did not answer.
func (all Answers) String() string {
	var hosts []string
	for _, a := range all {
		if a.Err != nil {
			hosts = append(hosts, fmt.Sprintf("%s (%v)", a.Host, a.Err))
		} else {
			hosts = append(hosts, a.Host)
		}
	}
	return strings.Join(hosts, ", ")
}
