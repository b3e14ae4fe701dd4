package rules_test

import (
	"cmp"
	"slices"

	. "github.com/metaetcd/metaetcd/cmd/metaetcd/internal/command/node/rules"
)

// This file has the model's etcd: an abstract raft.
//
// A log is a chain of entries, and each entry knows the member list after it. Elections
// and replication take no time, so a server lags only if it was down or cut off. Logs
// that have forked never mix. Real raft may mix them, which is worse.

type entry struct {
	prev    *entry
	index   int
	members RaftList
	removed []uint64
	forces  int // the number of the last force in this log
}

func (e *entry) next(change func(*entry)) *entry {
	n := &entry{prev: e, index: e.index + 1, members: slices.Clone(e.members), removed: slices.Clone(e.removed), forces: e.forces}
	change(n)
	return n
}

// contains reports whether the log that ends with e has the entry o.
func (e *entry) contains(o *entry) bool {
	for e != nil && e.index > o.index {
		e = e.prev
	}
	return e == o
}

func (e *entry) isVoter(id uint64) bool {
	m, listed := e.members.ByID(id)
	return listed && !m.IsLearner
}

func (e *entry) voters() int { return len(e.members.Voters()) }

func (e *entry) remove(id uint64) {
	e.members = e.members.Where(func(m RaftMember) bool { return m.ID != id })
	e.removed = append(e.removed, id)
}

func (e *entry) update(id uint64, change func(*RaftMember)) {
	change(&e.members[slices.IndexFunc(e.members, func(m RaftMember) bool { return m.ID == id })])
}

// modelDisk has no data if log is nil.
type modelDisk struct {
	cluster, id uint64
	log         *entry
	alone       string // the marker's content, or byConsent
	corrupt     bool
}

const byConsent = "by consent"

// machine is a host with one server.
type machine struct {
	name    string
	at      int // the listed server that it takes itself for
	address Address
	twin    bool // that address leads to another machine
	modelDisk
	up, cut bool
	full    bool // etcd exits without blaming the data
	ordered bool

	started bool
	group   []*machine // those that share its quorum, leader first

	modelNode
}

func (h *machine) length() int {
	if h.log == nil {
		return -1
	}
	return h.log.index
}

func (h *machine) votes() bool { return h.group != nil && h.log.isVoter(h.id) }

func (h *machine) leads() bool { return h.votes() && h.group[0] == h }

// isInPlace reports whether the member list of a log has h's identity at h's address.
func (h *machine) isInPlace(log *entry) bool {
	m, _ := log.members.ByID(h.id)
	return m.IsAt(h.address)
}

// reaches reports whether two machines are on the same side of the partition.
func reaches(a, b *machine) bool { return a.up && b.up && a.cut == b.cut }

// raft elects leaders and replicates their logs.
func (w *model) raft() {
	for _, h := range w.all {
		h.group = nil
	}
	longestFirst := slices.Clone(w.all)
	slices.SortStableFunc(longestFirst, func(a, b *machine) int { return cmp.Compare(b.length(), a.length()) })
	for _, leader := range longestFirst {
		if leader.started && leader.group == nil && leader.log.isVoter(leader.id) {
			w.campaign(leader)
		}
	}
}

func (w *model) campaign(leader *machine) {
	group, votes := []*machine{leader}, 1
	for _, f := range w.all { // a twin calls the others, which is enough for etcd
		free := f.started && f.group == nil && f.cluster == leader.cluster && f.id != leader.id
		if !free || !reaches(leader, f) || !leader.log.contains(f.log) || !f.isInPlace(leader.log) {
			continue
		}
		group = append(group, f)
		if leader.log.isVoter(f.id) {
			votes++
		}
	}
	if votes > leader.log.voters()/2 {
		for _, f := range group {
			f.log, f.group = leader.log, group
		}
	}
}

// commit appends an entry through a server that has a quorum.
func (w *model) commit(through *machine, change func(*entry)) *entry {
	w.commits++
	e := through.log.next(change)
	for _, f := range through.group {
		f.log = e
	}
	w.raft()
	return e
}
