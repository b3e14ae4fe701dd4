package node

import (
	"fmt"
	"slices"
	"strings"
)

// This file has what the servers of a cluster answer, and what follows from it.

// state is what a listed server has answered.
type state int

const (
	silent   state = iota // nothing, or something that is not this server
	empty                 // its node has no data for it
	founding              // the same, but the operator has told it to found
	held                  // its node has data for it, or may have, but runs no etcd
	running               // etcd
)

// answer is what a node has just learned about one listed server.
type answer struct {
	address
	state state
	err   error // why it is silent
	// wasEmpty is set if a silent server was empty within startTime. Its node may have just
	// handed the peer port to a new etcd.
	wasEmpty bool

	// A server with data tells these.
	clusterID uint64
	memberID  uint64
	members   raftList // may be outdated unless quorum is set
	quorum    bool     // members comes from a linearizable read
	removed   []uint64 // of the members that our data knows, those whose removal its quorum has on record

	// A node tells these while it runs no etcd.
	sameList bool   // its file has the same endpoints as ours
	index    uint64 // the last committed entry in its log, or 0 if etcd cannot run on that
	why      string // what it waits for
	nonce    string // tells it from another machine with its name
}

// raftMember is an entry of etcd's member list, as etcd encodes it.
type raftMember struct {
	ID        uint64   `json:"id"`
	PeerURLs  []string `json:"peerURLs"`
	IsLearner bool     `json:"isLearner,omitempty"`
}

func (m raftMember) isAt(a address) bool {
	return slices.ContainsFunc(m.PeerURLs, func(u string) bool { return strings.EqualFold(u, a.peer) })
}

func (m raftMember) String() string { return strings.Join(m.PeerURLs, ",") }

// raftList is a member list.
type raftList []raftMember

func (l raftList) where(keep func(raftMember) bool) raftList {
	return slices.DeleteFunc(slices.Clone(l), func(m raftMember) bool { return !keep(m) })
}

func (l raftList) find(wanted func(raftMember) bool) (raftMember, bool) {
	if i := slices.IndexFunc(l, wanted); i >= 0 {
		return l[i], true
	}
	return raftMember{}, false
}

func (l raftList) byID(id uint64) (raftMember, bool) {
	return l.find(func(m raftMember) bool { return m.ID == id })
}

func (l raftList) byAddress(a address) (raftMember, bool) {
	return l.find(func(m raftMember) bool { return m.isAt(a) })
}

func (l raftList) has(id uint64) bool {
	_, ok := l.byID(id)
	return ok
}

func (l raftList) ids() (ids []uint64) {
	for _, m := range l {
		ids = append(ids, m.ID)
	}
	return ids
}

func (l raftList) voters() raftList { return l.where(func(m raftMember) bool { return !m.IsLearner }) }

// answers has an answer for each listed server, in the order of their addresses, or
// a part of those.
type answers []answer

func (all answers) where(keep func(answer) bool) (kept answers) {
	for _, a := range all {
		if keep(a) {
			kept = append(kept, a)
		}
	}
	return kept
}

func (all answers) in(states ...state) answers {
	return all.where(func(a answer) bool { return slices.Contains(states, a.state) })
}

// of returns the servers that have data of a cluster, whether they run or not.
func (all answers) of(clusterID uint64) answers {
	return all.in(held, running).where(func(a answer) bool { return a.clusterID == clusterID })
}

func (all answers) quorums() answers { return all.where(func(a answer) bool { return a.quorum }) }

// listing returns the servers whose member list has a raft member.
func (all answers) listing(memberID uint64) answers {
	return all.where(func(a answer) bool { return a.members.has(memberID) })
}

// includes reports whether one of the servers has the identity of m.
func (all answers) includes(m raftMember) bool {
	return slices.ContainsFunc(all, func(a answer) bool { return a.memberID == m.ID })
}

// at reports whether one of the servers has the address of m.
func (all answers) at(m raftMember) bool {
	return slices.ContainsFunc(all, func(a answer) bool { return m.isAt(a.address) })
}

// most reports whether some are a majority of all.
func (all answers) most(some answers) bool { return len(some) > len(all)/2 }

// quorumGroup returns the servers that share the quorum of q. A cluster ID is not enough,
// because copies have it too.
func (all answers) quorumGroup(q answer) answers {
	return all.where(func(a answer) bool {
		return a.quorum && a.clusterID == q.clusterID && q.members.has(a.memberID) && a.members.has(q.memberID)
	})
}

// largestQuorumGroup is empty without a quorum. Among equals, the lowest address wins.
func (all answers) largestQuorumGroup() (largest answers) {
	for _, q := range all.quorums() {
		if group := all.quorumGroup(q); len(group) > len(largest) {
			largest = group
		}
	}
	return largest
}

// split reports whether the servers have several quorums.
func (all answers) split() bool { return len(all.largestQuorumGroup()) < len(all.quorums()) }

// canSpare reports whether the cluster of q keeps a quorum without a raft member.
// etcd's own check allows for members that were active a moment ago.
func (all answers) canSpare(q answer, leaving raftMember) bool {
	staying := q.members.voters().where(func(m raftMember) bool { return m.ID != leaving.ID })
	live := staying.where(all.of(q.clusterID).quorums().includes)
	return leaving.IsLearner || len(live) > len(staying)/2
}

// mayAdopt reports whether the members may adopt a new coordinator. Only one can have
// most of the listed servers, so two never compete.
func (all answers) mayAdopt(clusterID uint64) bool {
	return !all.split() && all.most(all.of(clusterID).quorums())
}

// String names the hosts, with the error of each that did not answer.
func (all answers) String() string {
	var hosts []string
	for _, a := range all {
		if a.err != nil {
			hosts = append(hosts, fmt.Sprintf("%s (%v)", a.host, a.err))
		} else {
			hosts = append(hosts, a.host)
		}
	}
	return strings.Join(hosts, ", ")
}
