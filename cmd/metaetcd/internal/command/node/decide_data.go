package node

import "slices"

// withData decides for a server that has a write-ahead log.
func (s situation) withData() decision {
	quorums := s.quorums()
	mine := quorums.listing(s.data.memberID)
	switch {
	case len(quorums.where(s.isDismissedBy)) > 0 && !s.data.ranAlone:
		return s.giveUpData("this server was removed from its cluster")
	case s.isSuperseded():
		return because(discard, "the coordinator is the cluster on %s", s.chosen())
	case s.ordered && len(quorums) == 0 && s.coordinator:
		return because(discard, "the operator has ordered a new coordinator") // a lagging clock would reuse revisions
	case s.ordered && len(quorums) == 0, s.isHalfForced():
		return because(force, "the operator has ordered it")
	case s.etcd.unresponsiveFor >= hangTime:
		return because(restart, "etcd has stopped answering")
	}
	if !s.etcd.started {
		if d, holds := s.holdBack(mine); holds {
			return d
		}
	}
	if len(mine) == 0 {
		return s.withoutQuorum()
	}
	return s.withQuorum(mine)
}

// isDismissedBy reports whether the quorum q has gone on from our data without us. A
// list that lacks us proves nothing, since an old copy has such a list too. A removal
// does, unless our side has gone on as well: it has removed one of q's members, or
// added a server that q never had.
func (s situation) isDismissedBy(q answer) bool {
	_, added := s.members().find(func(m raftMember) bool { return !q.members.has(m.ID) && !slices.Contains(q.removed, m.ID) })
	return slices.Contains(q.removed, s.data.memberID) && !s.stored.gaveUp(q) && !added
}

// isHalfForced reports whether a force has begun, and was interrupted. It may have removed
// the other servers. So it must be finished, or the member would not be marked as damaged.
func (s situation) isHalfForced() bool {
	return s.data.kind == hasLog && s.ordered && !s.coordinator && s.data.allowed && !s.etcd.started && s.etcd.damage == ""
}

func (s situation) giveUpData(why string) decision {
	if s.coordinator {
		return because(discard, "%s", why)
	}
	return because(moveAside, "%s", why)
}

// giveWay decides for unfit data, which must not run. A member's yields only to a
// majority of the listed servers that counts it as a member, and so has the writes that
// it has acknowledged. Until then, the decision is otherwise.
func (s situation) giveWay(otherwise decision) decision {
	others := s.others()
	if s.data.kind == hasLog {
		others = others.of(s.data.clusterID).listing(s.data.memberID)
	}
	group := others.largestQuorumGroup()
	switch {
	case s.coordinator:
	case !s.servers.most(group) || s.stored.gaveUp(group[0]):
		return otherwise
	case s.data.ranAlone:
		return otherwise.stuckUntil("it has run alone: run %s, unless it has writes that you need", s.command("set-aside"))
	case s.aside >= maxAside:
		return otherwise.stuckUntil("this has happened repeatedly: check the disk, and delete the directories that were set aside")
	}
	return s.giveUpData(otherwise.why)
}

// isSole reports whether the data needs no other server in order to take writes.
func (s situation) isSole() bool {
	voters := s.stored.members.voters()
	return len(voters) == 1 && voters.has(s.data.memberID)
}

// copies returns the other servers that have data of our cluster.
func (s situation) copies() answers { return s.others().of(s.data.clusterID) }

// holdBack keeps etcd from starting on data that cannot run, or could do harm. The
// quorums in mine list its identity.
func (s situation) holdBack(mine answers) (d decision, holds bool) {
	members := s.stored.members
	if len(mine) > 0 {
		members = mine[0].members
	}
	me, listed := members.byID(s.data.memberID)
	// A sole voter may take a new address, if no other server claims its identity.
	mayMove := s.isSole() && (s.data.allowed || !s.servers.at(me) && !s.copies().includes(me))
	switch {
	case s.etcd.damage != "":
		return s.giveWay(because(wait, "etcd cannot run on this data (%s)", s.etcd.damage).
			stuckUntil("start the other hosts, whose quorum replaces it; if a majority is lost, %s", s.forceAdvice())), true
	case listed && !me.isAt(s.me()) && !mayMove:
		return s.giveWay(because(wait, "this is the data of %s", me).stuckUntil("%s", s.misplacedAdvice(members))), true
	case s.isSole():
		return s.holdBackSole()
	}
	return decision{}, false
}

// misplacedAdvice is the remedy for data that belongs to another address.
func (s situation) misplacedAdvice(members raftList) string {
	if voters := members.voters(); !s.isSole() && 2*len(s.unlisted(voters)) >= len(voters) {
		return "the configuration file lists no majority of its cluster: if those hosts have new addresses, start their nodes, and " +
			s.forceAdvice()
	}
	return "put the disk back there, run " + s.command("set-aside") + " if it is a clone, " +
		"or `metaetcd node forget HOST` if the host has moved"
}

// holdBackSole keeps an old copy of a cluster's first server from taking writes.
func (s situation) holdBackSole() (d decision, holds bool) {
	// No voter can join a sole one without its knowledge.
	later := s.copies().where(func(a answer) bool {
		_, grown := a.members.voters().find(func(m raftMember) bool { return !s.stored.knows(m.ID) })
		return grown && !s.stored.gaveUp(a)
	})
	stranger := slices.IndexFunc(s.callers, func(c caller) bool {
		return c.clusterID == s.data.clusterID && !s.stored.knows(c.memberID) && !c.isAmong(s.servers)
	})
	// If our learner has become a voter, this is an old copy, or our database lags
	// behind our log. A server that reports the promotion does not prove our data old,
	// but does not count as agreeing either.
	unchanged := s.copies().where(func(a answer) bool {
		_, promoted := a.members.voters().find(func(m raftMember) bool { return m.ID != s.data.memberID && s.stored.members.has(m.ID) })
		return !promoted
	})
	agreeing := slices.Concat(answers{s.own()}, s.others().in(empty, founding), unchanged)
	switch {
	case len(later) > 0:
		return s.giveWay(because(wait, "this is an old copy, since the cluster on %s has grown without its knowledge", later).
			stuckUntil("run %s, unless it has writes that you need", s.command("set-aside"))), true
	case stranger >= 0:
		return reportCaller(s.callers[stranger]), true
	case !s.data.allowed && !s.servers.most(agreeing):
		return because(wait, "this data has only one voter, and may be an old copy").
			advise("start the nodes on %s with this file; if those hosts do not exist yet, list only this one", s.others()), true
	case !s.listened:
		return because(wait, "about to start"), true
	}
	return decision{}, false
}

// conflicting returns the running servers that belong to another cluster, or to another
// copy of ours.
func (s situation) conflicting() answers {
	own := s.own()
	return s.servers.in(running).where(func(a answer) bool {
		strangers := !a.members.has(s.data.memberID) || own.quorum && !own.members.has(a.memberID)
		return a.clusterID != s.data.clusterID || a.quorum && strangers
	})
}

// reportConflict keeps the data: the other cluster may have been founded while the disks
// were not mounted, or be an old copy.
func (s situation) reportConflict() decision {
	return because(run, "another etcd cluster runs on %s", s.conflicting()).
		stuckUntil("`metaetcd status` shows which one is %s: run %s on the hosts of the other", s.name, s.command("set-aside"))
}

// withQuorum decides for a server that the quorums in mine list.
func (s situation) withQuorum(mine answers) decision {
	q := mine[0]
	if s.own().quorum {
		q = s.own()
	}
	me, listed := q.members.byID(s.data.memberID)
	conflicting := s.conflicting()
	if s.coordinator { // the members choose among coordinators, but cannot tell copies apart
		conflicting = conflicting.of(s.data.clusterID)
	}
	switch {
	case !listed:
		return because(run, "the data has just changed")
	case !me.isAt(s.me()) && len(q.members) == 1 && q.address == s.me():
		return because(readdress, "the cluster's only server had the address %s", me).through(q, me.ID)
	case !me.isAt(s.me()):
		return because(run, "this is the data of %s", me).stuckUntil("%s", s.misplacedAdvice(q.members))
	case me.IsLearner && s.own().state != running:
		return because(run, "this server is a learner, and is starting") // a voter that is down could cost the quorum
	case !me.IsLearner && len(conflicting) > 0:
		return s.reportConflict()
	case s.verdict.known && s.verdict.recorded != s.data.clusterID && s.cannotGrow(q):
		return s.startAgain(resetDelay)
	case me.IsLearner:
		return because(promote, "this server is a learner").through(q, me.ID)
	case len(s.unlisted(q.members)) > 0:
		return because(run, "the cluster counts on %s, which the configuration file does not list", s.unlisted(q.members)).
			stuckUntil("fix the configuration file and restart the node, or run `metaetcd node forget HOST`")
	}
	return decision{action: run}
}

// withoutQuorum decides for a server with data that no quorum lists.
func (s situation) withoutQuorum() decision {
	others := s.others()
	switch {
	case len(s.conflicting()) > 0 && !s.coordinator:
		return s.reportConflict()
	case s.leaderless < electionTime:
		return decision{action: run}
	case s.coordinator && s.mostAnswer():
		return s.coordinatorWithoutQuorum()
	case len(others.in(silent)) > 0:
		return because(run, "no quorum; waiting for %s", others.in(silent)).advise("if they are gone for good, %s", s.forceAdvice())
	case len(others.in(held)) > 0:
		return because(run, "no quorum; waiting for %s to start etcd", others.in(held)).advise("if they cannot, %s", s.forceAdvice())
	case len(others.in(empty)) > 0:
		return because(run, "no quorum, and no data on %s", others.in(empty)).
			stuckUntil("mount their disks; if their data is lost or set aside, %s", s.forceAdvice())
	case len(s.unlisted(s.members().voters())) > 0:
		unlisted := s.unlisted(s.members().voters())
		return because(run, "no quorum; the cluster counts on %s, which the configuration file does not list", unlisted).
			advise("if they are gone for good, %s", s.forceAdvice())
	}
	return because(run, "no quorum; waiting for an election")
}
