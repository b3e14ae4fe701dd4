package node

import (
	"fmt"
	"slices"
	"strings"
	"time"
)

// This file decides what a node does about one server. It has no I/O and no
// memory, so a node that crashes needs no recovery: it looks again.

const (
	// quietTime is how long an empty server listens before it founds. The servers of
	// a running cluster call their peers several times a second.
	quietTime = 2 * time.Second
	// patience is how long a coordinator that has lost a server may lack a quorum
	// before it starts again. shortPatience applies if most voters are empty.
	patience      = 30 * time.Second
	shortPatience = 3 * time.Second
)

// state is what a listed server has answered.
type state int

const (
	silent   state = iota // nothing, or something that is not this server
	empty                 // its node has no data for it
	founding              // the same, but the operator has told it to found
	running               // etcd
)

// answer is what a node has just learned about one listed server.
type answer struct {
	address
	state     state
	err       error        // why it is silent
	sameList  bool         // of a server without data: its file has the same endpoints as ours
	clusterID uint64       // of a running server, like the rest
	members   []raftMember // may be outdated unless quorum is set
	quorum    bool         // members comes from a linearizable read
	memberID  uint64       // known if quorum is set
}

// raftMember is an entry of etcd's member list. The fields are those of its JSON.
type raftMember struct {
	ID        uint64
	PeerURLs  []string
	IsLearner bool
}

func (m raftMember) isAt(a address) bool {
	return slices.ContainsFunc(m.PeerURLs, func(u string) bool { return strings.EqualFold(u, a.peer) })
}

func (m raftMember) String() string { return strings.Join(m.PeerURLs, ",") }

// answers has an answer for each listed server, in the order of their addresses.
type answers []answer

func (all answers) where(keep func(answer) bool) answers {
	return slices.DeleteFunc(slices.Clone(all), func(a answer) bool { return !keep(a) })
}

func (all answers) in(s state) answers { return all.where(func(a answer) bool { return a.state == s }) }

func (all answers) quorums() answers { return all.where(func(a answer) bool { return a.quorum }) }

func (all answers) of(clusterID uint64) answers {
	return all.in(running).where(func(a answer) bool { return a.clusterID == clusterID })
}

// String names the hosts, and says why a silent one is.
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

// canSpare reports whether the cluster of q keeps a quorum without a raft member.
// etcd's own check allows for members that were active a moment ago.
func (all answers) canSpare(q answer, leaving raftMember) bool {
	voters, live := 0, 0
	for _, m := range q.members {
		if m.IsLearner || m.ID == leaving.ID {
			continue
		}
		voters++
		if slices.ContainsFunc(all.of(q.clusterID).quorums(), func(a answer) bool { return a.memberID == m.ID }) {
			live++
		}
	}
	return leaving.IsLearner || live > voters/2
}

// situation is everything that a decision depends on.
type situation struct {
	name        string // of the cluster
	coordinator bool
	data        data
	ordered     bool // the operator has run `node force` or `node init` for this data
	servers     answers
	self        int // in servers

	quiet      time.Duration // how long we have listened without data, and no etcd has called
	caller     string        // the last etcd that did
	leaderless time.Duration // how long our data's cluster has had no quorum
	// lostMembers are the members of the meta cluster without a quorum. They are
	// looked up only for a coordinator that has none either.
	lostMembers []string
}

type action string

const (
	wait      action = "wait"       // without an etcd
	found     action = "found"      // a new cluster of this server alone
	remove    action = "remove"     // this server's former identity from its cluster
	join      action = "join"       // as a learner
	run       action = "run"        // etcd on the data
	promote   action = "promote"    // run, and ask to become a voter
	readdress action = "readdress"  // run, and change the peer URL to the listed one
	moveAside action = "move_aside" // the data
	discard   action = "discard"    // the data, which only the coordinator may
	force     action = "force"      // a new cluster from the data
)

type decision struct {
	action action
	why    string // for the operator; empty if all is well
	stuck  bool   // only the operator can change it
	via    answer // the server to ask for a change of the member list
	target uint64 // the raft member to change
}

func because(a action, format string, args ...any) decision {
	return decision{action: a, why: fmt.Sprintf(format, args...)}
}

func stuck(a action, format string, args ...any) decision {
	d := because(a, format, args...)
	d.stuck = true
	return d
}

func (d decision) through(q answer, target uint64) decision {
	d.via, d.target = q, target
	return d
}

// decide returns the next step for one server.
func decide(s situation) decision {
	switch quorums := s.servers.quorums(); {
	case s.data.kind == unmounted:
		return stuck(wait, "%s is an empty directory, so its disk is probably not mounted: mount it, or remove the directory", s.data.dir)
	case s.data.kind == hasLog:
		return s.withData()
	case s.data.kind == noLog && (s.coordinator || len(quorums) > 0):
		return s.giveUpData("the data has no write-ahead log")
	case s.data.kind == noLog:
		return stuck(wait, "%s has no write-ahead log, and may be the last copy: restore the log, or move the directory away", s.data.dir)
	case len(quorums) == 0:
		return s.mayFound()
	case len(quorums.of(quorums[0].clusterID)) < len(quorums):
		return stuck(wait, "%s are not one cluster: empty the servers of the wrong one", quorums)
	default:
		return s.mayJoin(quorums[0])
	}
}

func (s situation) me() address { return s.servers[s.self].address }

func (s situation) others() answers { return slices.Delete(slices.Clone(s.servers), s.self, s.self+1) }

func (s situation) giveUpData(why string) decision {
	if s.coordinator {
		return because(discard, "%s", why)
	}
	return because(moveAside, "%s", why)
}

// mayFound decides for a server without data that finds no quorum. Silence never
// counts as empty: the silent server may hold the cluster.
func (s situation) mayFound() decision {
	others := s.others()
	founders := s.servers[:s.self].in(founding)
	if !s.ordered {
		founders = others.in(founding)
	}
	differing := others.where(func(a answer) bool { return a.state == empty && !a.sameList })
	switch {
	case len(others.in(running)) > 0:
		return because(wait, "waiting for a quorum to join; data is on %s", others.in(running))
	case len(founders) > 0:
		return because(wait, "waiting for %s to found the cluster", founders[:1])
	case !s.ordered && len(others.in(silent)) > 0:
		return because(wait, "this server has no data, and is waiting to hear from %s", others.in(silent))
	case len(differing) > 0:
		return stuck(wait, "the file on %s lists other endpoints for this cluster: make the files equal, and restart the nodes", differing)
	case !s.ordered && s.self > 0:
		return because(wait, "waiting for %s to found the cluster", s.servers[0].host)
	case s.quiet < quietTime && s.caller != "" && !slices.ContainsFunc(others, func(a answer) bool { return a.peer == s.caller }):
		return stuck(wait, "the etcd at %s takes this server for its peer: list it in the file and restart the node, or stop it", s.caller)
	case s.quiet < quietTime:
		return because(wait, "about to found the cluster")
	}
	return because(found, "no server has data")
}

// mayJoin decides for a server without data that finds the quorum q. It never
// takes its former identity, whose promises to raft it has forgotten.
func (s situation) mayJoin(q answer) decision {
	if i := slices.IndexFunc(q.members, func(m raftMember) bool { return m.isAt(s.me()) }); i >= 0 {
		if !s.servers.canSpare(q, q.members[i]) {
			return because(wait, "waiting for more voters: removing this server's former identity would cost the quorum")
		}
		return because(remove, "this server has lost its data").through(q, q.members[i].ID)
	}
	if len(q.members) >= len(s.servers) {
		unlisted := slices.DeleteFunc(slices.Clone(q.members), func(m raftMember) bool {
			return slices.ContainsFunc(s.servers, func(a answer) bool { return m.isAt(a.address) })
		})
		return stuck(wait, "the cluster is complete without this server, but has %s: correct the file, or run `metaetcd node forget HOST`",
			unlisted)
	}
	if i := slices.IndexFunc(q.members, func(m raftMember) bool { return m.IsLearner }); i >= 0 {
		return because(wait, "waiting for %s to finish joining; if its host is gone, run `metaetcd node forget HOST`", q.members[i])
	}
	return because(join, "the cluster lacks this server").through(q, 0)
}

// withData decides for a server that has a write-ahead log.
func (s situation) withData() decision {
	isMe := func(m raftMember) bool { return m.ID == s.data.memberID }
	ours := s.servers.of(s.data.clusterID)
	quorums := ours.quorums()
	if without := quorums.where(func(q answer) bool { return !slices.ContainsFunc(q.members, isMe) }); len(without) > 0 {
		return s.giveUpData("this server was removed from its cluster")
	}
	foreign := s.servers.in(running).where(func(a answer) bool { return a.clusterID != s.data.clusterID })
	outnumbered := slices.ContainsFunc(foreign, func(a answer) bool { return len(foreign.of(a.clusterID)) > len(s.servers)/2 })
	if s.coordinator && outnumbered {
		return because(discard, "most servers belong to another cluster")
	}
	if len(quorums) == 0 {
		return s.withoutQuorum(foreign)
	}
	q := quorums[0]
	switch me := q.members[slices.IndexFunc(q.members, isMe)]; {
	case !me.isAt(s.me()) && len(q.members) == 1:
		return because(readdress, "the cluster's only server had the address %s", me).through(q, me.ID)
	case !me.isAt(s.me()):
		return reportSwapped(me)
	case me.IsLearner && s.servers[s.self].state != running:
		return because(run, "this server is a learner, and is starting") // a voter that is down could cost the quorum
	case me.IsLearner:
		return because(promote, "this server is a learner").through(q, me.ID)
	case len(foreign) > 0 && !s.coordinator:
		return s.reportForeign(foreign)
	}
	return decision{action: run}
}

// withoutQuorum decides for a server with data whose cluster has no quorum.
func (s situation) withoutQuorum(foreign answers) decision {
	emptied, missing := s.others().in(empty), s.others().in(silent)
	known := s.servers[s.self].members
	elsewhere := slices.IndexFunc(known, func(m raftMember) bool { return m.ID == s.data.memberID && !m.isAt(s.me()) })
	switch {
	case s.ordered && s.coordinator:
		return because(discard, "the operator has ordered a new coordinator") // a lagging clock would reuse revisions
	case s.ordered:
		return because(force, "the operator has ordered it")
	case len(foreign) > 0 && !s.coordinator:
		return s.reportForeign(foreign)
	case s.leaderless < shortPatience:
		return decision{action: run}
	case len(emptied) > 0 && !s.coordinator:
		return stuck(run, "no quorum, and no data on %s: bring the data back, or run `metaetcd node force %s` on the best survivor",
			emptied, s.name)
	case elsewhere >= 0 && len(known) > 1 && len(emptied)+len(foreign) == 0:
		return reportSwapped(known[elsewhere]) // two swapped servers can keep each other from voting
	case len(missing) > 0:
		return because(run, "no quorum; waiting for %s", missing)
	case len(emptied)+len(foreign) == 0, s.leaderless < patience && !s.mostVotersAre(emptied):
		return because(run, "no quorum; waiting for an election")
	case len(s.lostMembers) > 0:
		// The witnesses may be all that shows how far those members had come.
		return because(run, "no quorum; the coordinator starts again once these members have one: %s", strings.Join(s.lostMembers, ", "))
	}
	return because(discard, "too many servers have lost their data")
}

// mostVotersAre reports whether this server knows of no quorum that avoids lost.
func (s situation) mostVotersAre(lost answers) bool {
	voters, gone := 0, 0
	for _, m := range s.servers[s.self].members {
		if !m.IsLearner {
			voters++
			gone += len(lost.where(func(a answer) bool { return m.isAt(a.address) }))
		}
	}
	return gone > 0 && voters-gone <= voters/2
}

func reportSwapped(me raftMember) decision {
	return stuck(run, "this is the data of %s: put the disk back there, or run `metaetcd node forget HOST` if the host has moved", me)
}

// reportForeign keeps a member's data: the other cluster may have been founded
// while the disks were not mounted.
func (s situation) reportForeign(foreign answers) decision {
	return stuck(run, "another etcd cluster runs on %s: `metaetcd status` shows which one is %s; empty the servers of the other",
		foreign, s.name)
}
