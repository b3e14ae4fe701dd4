package node

import (
	"slices"
	"strings"
	"time"
)

// This file has the rules that apply only to the coordinator. It holds nothing that
// must last, so the nodes may replace it whenever all members can adopt the new one.

// asksMembers reports whether the decision may depend on s.verdict, which is slow to get.
func (s situation) asksMembers() bool {
	switch group := s.servers.largestQuorumGroup(); {
	case !s.coordinator:
		return false
	case s.servers.split():
		return true
	case s.data.kind != hasLog: // it may found without the silent servers
		return len(s.servers.in(held, running)) == 0 && len(s.others().in(silent)) > 0 && s.mostAnswer() && !s.ordered
	case len(group) > 0:
		return group[0].clusterID != s.data.clusterID || s.cannotGrow(group[0])
	}
	return s.leaderless >= electionTime && s.mostAnswer()
}

// chosen returns the servers of the coordinator that is to be kept: the coordinator
// that the members record, or else the largest. It has a quorum.
func (s situation) chosen() answers {
	if !s.verdict.known {
		return nil
	}
	if recorded := s.servers.of(s.verdict.recorded).largestQuorumGroup(); len(recorded) > 0 {
		return recorded
	}
	return s.servers.largestQuorumGroup()
}

// isSuperseded reports whether the coordinator to be kept is a different cluster from
// the coordinator in our data.
func (s situation) isSuperseded() bool {
	chosen := s.chosen()
	return len(chosen) > 0 && chosen[0].clusterID != s.data.clusterID && s.verdict.recorded != s.data.clusterID
}

// cannotGrow reports whether a silent server keeps the cluster of q from a majority
// that is otherwise there. While a learner runs, the cluster is still growing.
func (s situation) cannotGrow(q answer) bool {
	learners := q.members.where(func(m raftMember) bool { return m.IsLearner })
	if slices.ContainsFunc(learners, s.servers.of(q.clusterID).in(running).includes) {
		return false
	}
	return !s.servers.most(s.servers.quorumGroup(q)) && s.mostAnswer() && slices.ContainsFunc(q.members, s.others().in(silent).at)
}

// coordinatorWithoutQuorum decides for a server whose cluster has no quorum, although
// most hosts answer.
func (s situation) coordinatorWithoutQuorum() decision {
	voters, ours := s.members().voters(), s.servers.of(s.data.clusterID)
	electing := len(voters.where(ours.in(running).includes)) > len(voters)/2
	// Our own data is there even while its etcd does not answer.
	present := voters.where(func(m raftMember) bool { return m.ID == s.data.memberID || ours.includes(m) })
	hopeless := len(voters) > 0 && len(present) <= len(voters)/2
	// A silent host may return with its data.
	possible := voters.where(func(m raftMember) bool { return present.has(m.ID) || s.others().in(silent).at(m) })
	mayRecover := len(voters) == 0 || len(possible) > len(voters)/2
	switch {
	case electing && len(s.others().in(empty)) == 0 && len(s.conflicting()) == 0:
		return because(run, "no quorum; waiting for an election")
	case !s.verdict.known && len(s.verdict.lost) == 0:
		return because(run, "no quorum; about to ask the members")
	case !s.verdict.known: // its witnesses may be all that shows how far those members had come
		return because(run, "no quorum; the coordinator is reset once these members have one: %s", strings.Join(s.verdict.lost, ", "))
	case s.verdict.obstacle != "" && s.verdict.recorded == s.data.clusterID && mayRecover:
		return because(run, "no quorum; the data stays, because a new coordinator could not take over: %s", s.verdict.obstacle).
			stuckUntil("start the other hosts, or %s", s.verdict.remedy)
	case hopeless:
		return s.startAgain(shortResetDelay)
	}
	return s.startAgain(resetDelay)
}

// startAgain gives up a coordinator that cannot serve, once that has lasted.
func (s situation) startAgain(after time.Duration) decision {
	if s.resetPending >= after {
		return because(discard, "too many servers are lost")
	}
	d := because(run, "no quorum; the coordinator is reset unless it gets one soon")
	d.resetPending = true
	return d
}
