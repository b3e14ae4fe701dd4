package node

import (
	"fmt"
	"slices"
	"strings"
	"time"
)

// This file has what decide takes, and what it returns.

// situation is everything that a decision depends on.
type situation struct {
	name        string // of the cluster
	coordinator bool

	data    data
	stored  stored // what the data knew when its etcd last was down, and the removals since that matter
	aside   int    // how many directories lie aside
	ordered bool   // the operator has run `node force` or `node init` for this data
	etcd    condition
	faults  hostFaults
	room    room // to join; zero unless there is no data, and a quorum has told its size

	servers answers
	self    int     // in servers
	verdict verdict // only if asksMembers

	// The placeholder finds these out while etcd is down.
	taken    bool     // another machine answers at our address
	listened bool     // for quietTime
	callers  []caller // the etcds that have called within quietTime

	leaderless   time.Duration // how long our data's cluster has had no quorum, although our etcd may run
	unready      time.Duration // how long this server has not been part of a quorum
	resetPending time.Duration // how long all decisions have had a reset pending
}

// hostFaults are the problems with this host's files that only the operator can fix.
type hostFaults struct {
	unwritable  string // the directory for etcd's data, if the node's user may not write to it
	order       error  // why the order cannot be read
	keyPair     error  // why new TLS connections to etcd fail
	certificate error  // why the node would refuse the TLS files at its next start
}

// condition is how the server's etcd behaves.
type condition struct {
	started         bool          // the process exists
	exits           int           // how often in a row it has exited soon
	damage          string        // its last words, if it has blamed the data maxExits times in a row
	unresponsiveFor time.Duration // how long it has been silent, after having answered
}

// caller is an etcd that takes this server for its peer.
type caller struct {
	peer                string // its URL
	clusterID, memberID uint64
}

// verdict is what the members of the meta cluster say about the coordinator.
type verdict struct {
	known    bool     // every member has exactly one quorum
	lost     []string // otherwise, those that do not
	recorded uint64   // the coordinator's cluster ID, or 0 if there is no meta cluster
	// obstacle says why the members could not adopt a new coordinator, although they
	// respond, and remedy what ends that. Both are empty if they could.
	obstacle, remedy string
}

func (s situation) me() address { return s.own().address }

func (s situation) own() answer { return s.servers[s.self] }

func (s situation) others() answers { return slices.Delete(slices.Clone(s.servers), s.self, s.self+1) }

// members returns the member list that this server knows.
func (s situation) members() raftList {
	if members := s.own().members; len(members) > 0 {
		return members
	}
	return s.stored.members
}

// quorums returns the servers with a quorum that concern this server: the servers of
// its data's cluster, or all if it does not know its cluster.
func (s situation) quorums() answers {
	if s.data.kind == hasLog {
		return s.servers.of(s.data.clusterID).quorums()
	}
	return s.servers.quorums()
}

// mostAnswer reports whether this node is in touch with a majority, itself included.
func (s situation) mostAnswer() bool {
	return len(s.servers)-len(s.others().in(silent)) > len(s.servers)/2
}

// unlisted returns the raft members at addresses that the file lacks.
func (s situation) unlisted(members raftList) raftList {
	return members.where(func(m raftMember) bool { return !s.servers.at(m) })
}

// isAmong reports whether the caller has the address of one of the servers.
func (c caller) isAmong(servers answers) bool {
	return servers.at(raftMember{PeerURLs: []string{c.peer}})
}

type action string

const (
	wait      action = "wait"       // and start no etcd
	found     action = "found"      // a new cluster of this server alone
	remove    action = "remove"     // this server's former identity from its cluster
	join      action = "join"       // as a learner
	run       action = "run"        // etcd on the data
	promote   action = "promote"    // run, and ask to become a voter
	readdress action = "readdress"  // run, and change the peer URL to the listed one
	restart   action = "restart"    // an etcd that hangs
	moveAside action = "move_aside" // the data
	discard   action = "discard"    // the data, which only the coordinator may
	force     action = "force"      // a new cluster from the data

	// Only decideSpace returns these.
	defragment action = "defragment" // this server
	handOver   action = "hand_over"  // the leadership
	disarm     action = "disarm"     // the alarm NOSPACE
)

// runs reports whether the action includes running etcd on the data.
func (a action) runs() bool { return a == run || a == promote || a == readdress }

type decision struct {
	action       action
	via          answer // the server to ask for a change of the member list
	target       uint64 // the raft member to change
	resetPending bool   // only resetDelay postpones the coordinator's reset

	why    string // for the operator; empty if all is well
	remedy string // what the operator can do
	stuck  bool   // only the operator can change it
}

func because(a action, format string, args ...any) decision {
	return decision{action: a, why: fmt.Sprintf(format, args...)}
}

// advise adds a remedy to a decision that may also end by itself.
func (d decision) advise(format string, args ...any) decision {
	d.remedy = fmt.Sprintf(format, args...)
	return d
}

// stuckUntil adds the remedy without which the decision stays as it is.
func (d decision) stuckUntil(format string, args ...any) decision {
	d.stuck = true
	return d.advise(format, args...)
}

// failed replaces the reason of a decision with the error of its action. A stuck one
// keeps its reason too, since the remedy refers to that.
func (d decision) failed(err error) decision {
	verb := strings.ReplaceAll(string(d.action), "_", " ")
	if d.action == found { // its name is a label of released metrics
		verb = "bootstrap"
	}
	failure := fmt.Sprintf("cannot %s: %v", verb, err)
	if d.stuck {
		failure += "; " + d.why
	}
	d.why = failure
	return d
}

func (d decision) through(q answer, target uint64) decision {
	d.via = q
	d.target = target
	return d
}

// message returns what the operator reads, or "" if all is well.
func (d decision) message() string {
	if d.remedy == "" {
		return d.why
	}
	return d.why + "; " + d.remedy
}
