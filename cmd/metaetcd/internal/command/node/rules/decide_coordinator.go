package rules

import (
	"slices"
	"strings"
	"time"
)

// This file has the rules that apply only to the coordinator. It holds nothing that
// must last, so the nodes may replace it whenever all members can adopt the new one.

// AsksMembers reports whether the decision may depend on s.Verdict, which is slow to get.
func (s Situation) AsksMembers() bool {
	switch group := s.Servers.LargestQuorumGroup(); {
	case !s.Coordinator:
		return false
	case s.Servers.Split():
		return true
	case s.Data.Kind != HasLog: // it may found without the silent servers
		return len(s.Servers.In(Held, Running)) == 0 && len(s.Others().In(Silent)) > 0 && s.MostAnswer() && !s.Ordered
	case len(group) > 0:
		return group[0].ClusterID != s.Data.ClusterID || s.cannotGrow(group[0])
	}
	return s.Leaderless >= ElectionTime && s.MostAnswer()
}

// chosen returns the servers of the coordinator that is to be kept: the coordinator
// that the members record, or else the largest. It has a quorum.
func (s Situation) chosen() Answers {
	if !s.Verdict.Known {
		return nil
	}
	if recorded := s.Servers.Of(s.Verdict.Recorded).LargestQuorumGroup(); len(recorded) > 0 {
		return recorded
	}
	return s.Servers.LargestQuorumGroup()
}

// isSuperseded reports whether the coordinator to be kept is a different cluster from
// the coordinator in our data.
func (s Situation) isSuperseded() bool {
	chosen := s.chosen()
	return len(chosen) > 0 && chosen[0].ClusterID != s.Data.ClusterID && s.Verdict.Recorded != s.Data.ClusterID
}

// cannotGrow reports whether a silent server keeps the cluster of q from a majority
// that is otherwise there. While a learner runs, the cluster is still growing.
func (s Situation) cannotGrow(q Answer) bool {
	learners := q.Members.Where(func(m RaftMember) bool { return m.IsLearner })
	if slices.ContainsFunc(learners, s.Servers.Of(q.ClusterID).In(Running).includes) {
		return false
	}
	return !s.Servers.Most(s.Servers.quorumGroup(q)) && s.MostAnswer() && slices.ContainsFunc(q.Members, s.Others().In(Silent).at)
}

// coordinatorWithoutQuorum decides for a server whose cluster has no quorum, although
// a majority of the hosts respond.
func (s Situation) coordinatorWithoutQuorum() Decision {
	voters, ours := s.Members().Voters(), s.Servers.Of(s.Data.ClusterID)
	electing := len(voters.Where(ours.In(Running).includes)) > len(voters)/2
	// Our own data is there even while its etcd does not answer.
	present := voters.Where(func(m RaftMember) bool { return m.ID == s.Data.MemberID || ours.includes(m) })
	hopeless := len(voters) > 0 && len(present) <= len(voters)/2
	// A silent host may return with its data.
	possible := voters.Where(func(m RaftMember) bool { return present.Has(m.ID) || s.Others().In(Silent).at(m) })
	mayRecover := len(voters) == 0 || len(possible) > len(voters)/2
	switch {
	case electing && len(s.Others().In(Empty)) == 0 && len(s.conflicting()) == 0:
		return Because(Run, "no quorum; waiting for an election")
	case !s.Verdict.Known && len(s.Verdict.Lost) == 0:
		return Because(Run, "no quorum; about to ask the members")
	case !s.Verdict.Known: // its witnesses may be all that shows how far those members had come
		return Because(Run, "no quorum; the coordinator is reset once these members have one: %s", strings.Join(s.Verdict.Lost, ", "))
	case s.Verdict.Obstacle != "" && s.Verdict.Recorded == s.Data.ClusterID && mayRecover:
		return Because(Run, "no quorum; the data stays, because a new coordinator could not take over: %s", s.Verdict.Obstacle).
			StuckUntil("start the other hosts, or %s", s.Verdict.Remedy)
	case hopeless:
		return s.startAgain(ShortResetDelay)
	}
	return s.startAgain(ResetDelay)
}

// startAgain gives up a coordinator that cannot serve, once that has lasted.
func (s Situation) startAgain(after time.Duration) Decision {
	if s.ResetPending >= after {
		return Because(Discard, "too many servers are lost")
	}
	d := Because(Run, "no quorum; the coordinator is reset unless it gets one soon")
	d.ResetPending = true
	return d
}
