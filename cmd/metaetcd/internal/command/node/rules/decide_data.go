package rules

import "slices"

// withData decides for a server that has a write-ahead log.
func (s Situation) withData() Decision {
	quorums := s.Quorums()
	mine := quorums.listing(s.Data.MemberID)
	switch {
	case len(quorums.Where(s.IsDismissedBy)) > 0 && !s.Data.RanAlone:
		return s.giveUpData("this server was removed from its cluster")
	case s.isSuperseded():
		return Because(Discard, "the coordinator is the cluster on %s", s.chosen())
	case s.Ordered && len(quorums) == 0 && s.Coordinator:
		return Because(Discard, "the operator has ordered a new coordinator") // a lagging clock would reuse revisions
	case s.Ordered && len(quorums) == 0, s.IsHalfForced():
		return Because(Force, "the operator has ordered it")
	case s.Etcd.UnresponsiveFor >= HangTime:
		return Because(Restart, "etcd has stopped answering")
	}
	if !s.Etcd.Started {
		if d, holds := s.holdBack(mine); holds {
			return d
		}
	}
	if len(mine) == 0 {
		return s.withoutQuorum()
	}
	return s.withQuorum(mine)
}

// IsDismissedBy reports whether the quorum q has gone on from our data without us. A
// list that lacks us proves nothing, since an old copy has such a list too. A removal
// does, unless our side has gone on as well: it has removed one of q's members, or
// added a server that q never had.
func (s Situation) IsDismissedBy(q Answer) bool {
	_, added := s.Members().Find(func(m RaftMember) bool { return !q.Members.Has(m.ID) && !slices.Contains(q.Removed, m.ID) })
	return slices.Contains(q.Removed, s.Data.MemberID) && !s.Stored.gaveUp(q) && !added
}

// IsHalfForced reports whether a force has begun, and was interrupted. It may have removed
// the other servers. So it must be finished, or the member would not be marked as damaged.
func (s Situation) IsHalfForced() bool {
	return s.Data.Kind == HasLog && s.Ordered && !s.Coordinator && s.Data.Allowed && !s.Etcd.Started && s.Etcd.Damage == ""
}

func (s Situation) giveUpData(why string) Decision {
	if s.Coordinator {
		return Because(Discard, "%s", why)
	}
	return Because(MoveAside, "%s", why)
}

// giveWay decides for unfit data, which must not run. A member's yields only to a
// majority of the listed servers that counts it as a member, and so has the writes that
// it has acknowledged. Until then, the decision is otherwise.
func (s Situation) giveWay(otherwise Decision) Decision {
	others := s.Others()
	if s.Data.Kind == HasLog {
		others = others.Of(s.Data.ClusterID).listing(s.Data.MemberID)
	}
	group := others.LargestQuorumGroup()
	switch {
	case s.Coordinator:
	case !s.Servers.Most(group) || s.Stored.gaveUp(group[0]):
		return otherwise
	case s.Data.RanAlone:
		return otherwise.StuckUntil("it has run alone: run %s, unless it has writes that you need", s.command("set-aside"))
	case s.Aside >= MaxAside:
		return otherwise.StuckUntil("this has happened repeatedly: check the disk, and delete the directories that were set aside")
	}
	return s.giveUpData(otherwise.Why)
}

// IsSole reports whether the data needs no other server in order to take writes.
func (s Situation) IsSole() bool {
	voters := s.Stored.Members.Voters()
	return len(voters) == 1 && voters.Has(s.Data.MemberID)
}

// copies returns the other servers that have data of our cluster.
func (s Situation) copies() Answers { return s.Others().Of(s.Data.ClusterID) }

// hasOtherCluster reports whether a server's data is known to belong to another cluster.
func (s Situation) hasOtherCluster(a Answer) bool {
	return a.ClusterID != 0 && a.ClusterID != s.Data.ClusterID
}

// holdBack keeps etcd from starting on data that cannot run, or could do harm. The
// quorums in mine list its identity.
func (s Situation) holdBack(mine Answers) (d Decision, holds bool) {
	members := s.Stored.Members
	if len(mine) > 0 {
		members = mine[0].Members
	}
	me, listed := members.ByID(s.Data.MemberID)
	// A sole voter may take a new address, if no other server claims its identity.
	mayMove := s.IsSole() && (s.Data.Allowed || !s.Servers.at(me) && !s.copies().includes(me))
	switch {
	case s.Etcd.Damage != "":
		return s.giveWay(Because(Wait, "etcd cannot run on this data (%s)", s.Etcd.Damage).
			StuckUntil("start the other hosts, whose quorum replaces it; if a majority is lost, %s", s.forceAdvice())), true
	case listed && !me.IsAt(s.Me()) && !mayMove:
		return s.giveWay(Because(Wait, "this is the data of %s", me).StuckUntil("%s", s.misplacedAdvice(members))), true
	case s.IsSole():
		return s.holdBackSole()
	}
	return Decision{}, false
}

// misplacedAdvice is the remedy for data that belongs to another address.
func (s Situation) misplacedAdvice(members RaftList) string {
	if voters := members.Voters(); !s.IsSole() && 2*len(s.unlisted(voters)) >= len(voters) {
		return "the configuration file lists no majority of its cluster: if those hosts have new addresses, start their nodes, and " +
			s.forceAdvice()
	}
	return "put the disk back there, run " + s.command("set-aside") + " if it is a clone, " +
		"or `metaetcd node forget HOST` if the host has moved"
}

// holdBackSole keeps an old copy of a cluster's first server from taking writes.
func (s Situation) holdBackSole() (d Decision, holds bool) {
	// No voter can join a sole one without its knowledge.
	later := s.copies().Where(func(a Answer) bool {
		_, grown := a.Members.Voters().Find(func(m RaftMember) bool { return !s.Stored.knows(m.ID) })
		return grown && !s.Stored.gaveUp(a)
	})
	stranger := slices.IndexFunc(s.Callers, func(c Caller) bool {
		return c.ClusterID == s.Data.ClusterID && !s.Stored.knows(c.MemberID) && !c.isAmong(s.Servers)
	})
	// A server that calls has data of our cluster. Only its answer tells whether that is later.
	unheard := s.Others().In(Silent).Where(func(a Answer) bool {
		return slices.ContainsFunc(s.Callers, func(c Caller) bool {
			return c.ClusterID == s.Data.ClusterID && c.isAmong(Answers{a}) && !slices.Contains(s.Stored.Removed, c.MemberID)
		})
	})
	// If our learner has become a voter, this is an old copy, or our database lags
	// behind our log. A server that reports the promotion does not prove our data old,
	// but does not count as agreeing either.
	unchanged := s.copies().Where(func(a Answer) bool {
		_, promoted := a.Members.Voters().Find(func(m RaftMember) bool { return m.ID != s.Data.MemberID && s.Stored.Members.Has(m.ID) })
		return !promoted
	})
	agreeing := slices.Concat(Answers{s.Own()}, s.Others().In(Empty, Founding), unchanged)
	if s.Coordinator { // Two founders that were interrupted would otherwise wait for each other.
		agreeing = append(agreeing, s.Others().In(Held).Where(s.hasOtherCluster)...)
	}
	switch {
	case len(later) > 0:
		return s.giveWay(Because(Wait, "this is an old copy, since the cluster on %s has grown without its knowledge", later).
			StuckUntil("run %s, unless it has writes that you need", s.command("set-aside"))), true
	case stranger >= 0:
		return reportCaller(s.Callers[stranger]), true
	case len(unheard) > 0:
		return Because(Wait, "this data has only one voter, and may be an old copy, since %s calls it without answering", unheard).
			Advise("check that this host can reach the peer port there"), true
	case !s.Data.Allowed && !s.Servers.Most(agreeing):
		return Because(Wait, "this data has only one voter, and may be an old copy").
			Advise("start the nodes on %s with this file; if those hosts do not exist yet, list only this one", s.Others()), true
	case !s.Listened:
		return Because(Wait, "about to start"), true
	}
	return Decision{}, false
}

// conflicting returns the running servers that belong to another cluster, or to another
// copy of ours.
func (s Situation) conflicting() Answers {
	own := s.Own()
	return s.Servers.In(Running).Where(func(a Answer) bool {
		strangers := !a.Members.Has(s.Data.MemberID) || own.Quorum && !own.Members.Has(a.MemberID)
		return a.ClusterID != s.Data.ClusterID || a.Quorum && strangers
	})
}

// reportConflict keeps the data: the other cluster may have been founded while the disks
// were not mounted, or be an old copy.
func (s Situation) reportConflict() Decision {
	return Because(Run, "another etcd cluster runs on %s", s.conflicting()).
		StuckUntil("`metaetcd status` shows which one is %s: run %s on the hosts of the other", s.Name, s.command("set-aside"))
}

// withQuorum decides for a server that the quorums in mine list.
func (s Situation) withQuorum(mine Answers) Decision {
	q := mine[0]
	if s.Own().Quorum {
		q = s.Own()
	}
	me, listed := q.Members.ByID(s.Data.MemberID)
	conflicting := s.conflicting()
	if s.Coordinator { // the members choose among coordinators, but cannot tell copies apart
		conflicting = conflicting.Of(s.Data.ClusterID)
	}
	switch {
	case !listed:
		return Because(Run, "the data has just changed")
	case !me.IsAt(s.Me()) && len(q.Members) == 1 && q.Address == s.Me():
		return Because(Readdress, "the cluster's only server had the address %s", me).through(q, me.ID)
	case !me.IsAt(s.Me()):
		return Because(Run, "this is the data of %s", me).StuckUntil("%s", s.misplacedAdvice(q.Members))
	case me.IsLearner && s.Own().State != Running:
		return Because(Run, "this server is a learner, and is starting") // a voter that is down could cost the quorum
	case !me.IsLearner && len(conflicting) > 0:
		return s.reportConflict()
	case s.Verdict.Known && s.Verdict.Recorded != s.Data.ClusterID && s.cannotGrow(q):
		return s.startAgain(ResetDelay)
	case me.IsLearner:
		return Because(Promote, "this server is a learner").through(q, me.ID)
	case len(s.unlisted(q.Members)) > 0:
		return Because(Run, "the cluster counts on %s, which the configuration file does not list", s.unlisted(q.Members)).
			StuckUntil("fix the configuration file and restart the node, or run `metaetcd node forget HOST`")
	}
	return Decision{Action: Run}
}

// withoutQuorum decides for a server with data that no quorum lists.
func (s Situation) withoutQuorum() Decision {
	others := s.Others()
	switch {
	case len(s.conflicting()) > 0 && !s.Coordinator:
		return s.reportConflict()
	case s.Leaderless < ElectionTime:
		return Decision{Action: Run}
	case s.Coordinator && s.MostAnswer():
		return s.coordinatorWithoutQuorum()
	case len(others.In(Silent)) > 0:
		return Because(Run, "no quorum; waiting for %s", others.In(Silent)).Advise("if they are gone for good, %s", s.forceAdvice())
	case len(others.In(Held)) > 0:
		return Because(Run, "no quorum; waiting for %s to start etcd", others.In(Held)).Advise("if they cannot, %s", s.forceAdvice())
	case len(others.In(Empty)) > 0:
		return Because(Run, "no quorum, and no data on %s", others.In(Empty)).
			StuckUntil("mount their disks; if their data is lost or set aside, %s", s.forceAdvice())
	case len(s.unlisted(s.Members().Voters())) > 0:
		unlisted := s.unlisted(s.Members().Voters())
		return Because(Run, "no quorum; the cluster counts on %s, which the configuration file does not list", unlisted).
			Advise("if they are gone for good, %s", s.forceAdvice())
	}
	return Because(Run, "no quorum; waiting for an election")
}
