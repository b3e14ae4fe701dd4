package rules

import (
	"fmt"
	"slices"
	"strings"
	"time"
)

// This file has what Decide takes, and what it returns.

// CoordinatorName is the name of the coordinator's cluster, and of its directory.
const CoordinatorName = "coordinator"

// Situation is everything that a decision depends on.
type Situation struct {
	Name        string // of the cluster
	Coordinator bool

	Data    Data
	Stored  Stored // what the data knew when its etcd last was down, and the removals since that matter
	Aside   int    // how many directories lie aside
	Ordered bool   // the operator has run `node force` or `node init` for this data
	Etcd    Condition
	Faults  HostFaults
	Room    Room // to join; zero unless there is no data, and a quorum has told its size

	Servers Answers
	Self    int     // in Servers
	Verdict Verdict // only if AsksMembers

	// The placeholder finds these out while etcd is down.
	Taken    bool     // another machine answers at our address
	Listened bool     // for QuietTime
	Callers  []Caller // the etcds that have called within QuietTime

	Leaderless   time.Duration // how long our data's cluster has had no quorum, although our etcd may run
	Unready      time.Duration // how long this server has not been part of a quorum
	ResetPending time.Duration // how long all decisions have had a reset pending
}

// HostFaults are the problems with this host's files that only the operator can fix.
type HostFaults struct {
	Unwritable  string // the directory for etcd's data, if the node's user may not write to it
	Order       error  // why the order cannot be read
	KeyPair     error  // why new TLS connections to etcd fail
	Certificate error  // why the node would refuse the TLS files at its next start
}

// Condition is how the server's etcd behaves.
type Condition struct {
	Started         bool          // the process exists
	Exits           int           // how often in a row it has exited soon
	Damage          string        // its last words, if it has blamed the data MaxExits times in a row
	UnresponsiveFor time.Duration // how long it has been silent, after having answered
}

// Caller is an etcd that takes this server for its peer.
type Caller struct {
	Peer                string // its URL
	ClusterID, MemberID uint64
}

// Verdict is what the members of the meta cluster say about the coordinator.
type Verdict struct {
	Known    bool     // every member has exactly one quorum
	Lost     []string // otherwise, those that do not
	Recorded uint64   // the coordinator's cluster ID, or 0 if there is no meta cluster
	// Obstacle says why the members could not adopt a new coordinator, although they
	// respond, and Remedy what ends that. Both are empty if they could.
	Obstacle, Remedy string
}

// Me returns the address of this server.
func (s Situation) Me() Address { return s.Own().Address }

// Own returns the answer of this server.
func (s Situation) Own() Answer { return s.Servers[s.Self] }

// Others returns the answers of the other listed servers.
func (s Situation) Others() Answers { return slices.Delete(slices.Clone(s.Servers), s.Self, s.Self+1) }

// Members returns the member list that this server knows.
func (s Situation) Members() RaftList {
	if members := s.Own().Members; len(members) > 0 {
		return members
	}
	return s.Stored.Members
}

// Quorums returns the servers with a quorum that concern this server: the servers of
// its data's cluster, or all if it does not know its cluster.
func (s Situation) Quorums() Answers {
	if s.Data.Kind == HasLog {
		return s.Servers.Of(s.Data.ClusterID).Quorums()
	}
	return s.Servers.Quorums()
}

// MostAnswer reports whether this node is in touch with a majority, itself included.
func (s Situation) MostAnswer() bool {
	return len(s.Servers)-len(s.Others().In(Silent)) > len(s.Servers)/2
}

// unlisted returns the raft members at addresses that the file lacks.
func (s Situation) unlisted(members RaftList) RaftList {
	return members.Where(func(m RaftMember) bool { return !s.Servers.at(m) })
}

// isAmong reports whether the caller has the address of one of the servers.
func (c Caller) isAmong(servers Answers) bool {
	return servers.at(RaftMember{PeerURLs: []string{c.Peer}})
}

// Action is what a node does next. Its value is a label of metrics.
type Action string

// The actions.
const (
	Wait      Action = "wait"       // and start no etcd
	Bootstrap Action = "bootstrap"  // a new cluster of this server alone
	Remove    Action = "remove"     // this server's former identity from its cluster
	Join      Action = "join"       // as a learner
	Run       Action = "run"        // etcd on the data
	Promote   Action = "promote"    // run, and ask to become a voter
	Readdress Action = "readdress"  // run, and change the peer URL to the listed one
	Restart   Action = "restart"    // an etcd that hangs
	MoveAside Action = "move_aside" // the data
	Discard   Action = "discard"    // the data, which only the coordinator may
	Force     Action = "force"      // a new cluster from the data

	// Only DecideSpace returns these.
	Defragment Action = "defragment" // this server
	HandOver   Action = "hand_over"  // the leadership
	Disarm     Action = "disarm"     // the alarm NOSPACE
)

// Runs reports whether the action includes running etcd on the data.
func (a Action) Runs() bool { return a == Run || a == Promote || a == Readdress }

// Decision is an action, with its arguments and its reason.
type Decision struct {
	Action       Action
	Via          Answer // the server to ask for a change of the member list
	Target       uint64 // the raft member to change
	ResetPending bool   // only ResetDelay postpones the coordinator's reset

	Why    string // for the operator; empty if all is well
	Remedy string // what the operator can do
	Stuck  bool   // only the operator can change it
}

// Because returns a decision with a reason for the operator.
func Because(a Action, format string, args ...any) Decision {
	return Decision{Action: a, Why: fmt.Sprintf(format, args...)}
}

// Advise adds a remedy to a decision that may also end by itself.
func (d Decision) Advise(format string, args ...any) Decision {
	d.Remedy = fmt.Sprintf(format, args...)
	return d
}

// StuckUntil adds the remedy without which the decision stays as it is.
func (d Decision) StuckUntil(format string, args ...any) Decision {
	d.Stuck = true
	return d.Advise(format, args...)
}

// Failed replaces the reason of a decision with the error of its action. A stuck one
// keeps its reason too, since the remedy refers to that.
func (d Decision) Failed(err error) Decision {
	verb := strings.ReplaceAll(string(d.Action), "_", " ")
	failure := fmt.Sprintf("cannot %s: %v", verb, err)
	if d.Stuck {
		failure += "; " + d.Why
	}
	d.Why = failure
	return d
}

func (d Decision) through(q Answer, target uint64) Decision {
	d.Via = q
	d.Target = target
	return d
}

// Message returns what the operator reads, or "" if all is well.
func (d Decision) Message() string {
	if d.Remedy == "" {
		return d.Why
	}
	return d.Why + "; " + d.Remedy
}
