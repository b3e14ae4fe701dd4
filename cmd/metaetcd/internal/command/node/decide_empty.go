package node

import "slices"

// withoutData decides for a server that has no data, and runs no etcd.
func (s situation) withoutData() decision {
	switch quorums := s.servers.quorums(); {
	case len(quorums) == 0:
		return s.mayFound()
	case !s.servers.split():
		return s.mayJoin(quorums[0])
	case len(s.chosen()) > 0:
		return s.mayJoin(s.chosen()[0])
	default:
		return because(wait, "%s are not one cluster", quorums).stuckUntil("run %s on the hosts of the wrong one", s.command("set-aside"))
	}
}

// mayFound decides for a server without data that finds no quorum. For a member, silence
// never counts as empty: the silent server may hold the cluster. The coordinator needs
// only a majority once the meta cluster exists, because the members then fence its predecessor.
func (s situation) mayFound() decision {
	others, lower := s.others(), s.servers[:s.self]
	holders, missing := others.in(held, running), others.in(silent)
	differing := others.in(empty).where(func(a answer) bool { return !a.sameList })
	// The lowest of those that the operator has chosen founds, or else the lowest of all.
	founders := lower.in(founding)
	if !s.ordered {
		founders = others.where(func(a answer) bool { return a.state == founding || a.wasEmpty })
	}
	canFence := s.verdict.known && s.verdict.recorded != 0
	needsAll := !s.ordered && (!canFence || !s.mostAnswer())
	stranger := slices.IndexFunc(s.callers, func(c caller) bool { return !c.isAmong(others) })
	called := slices.ContainsFunc(s.callers, func(c caller) bool { return !c.isAmong(others.in(empty, founding)) })
	switch {
	case len(holders) > 0 && s.ordered && s.coordinator:
		return because(wait, "waiting for a quorum to join; data is on %s", holders).
			advise("if none comes, run %s there too", s.command("force"))
	case len(holders) > 0:
		return because(wait, "waiting for a quorum to join; data is on %s", holders)
	case len(founders) > 0:
		return because(wait, "waiting for %s to bootstrap the cluster", founders[:1])
	case len(missing) > 0 && needsAll:
		return s.awaitSilent(missing)
	case len(differing) > 0:
		return because(wait, "the configuration file on %s lists other endpoints for this cluster", differing).
			stuckUntil("make the files equal, and restart the nodes")
	case !s.ordered && len(lower.in(empty)) > 0:
		return because(wait, "waiting for %s to bootstrap the cluster", lower.in(empty)[:1])
	case stranger >= 0:
		return reportCaller(s.callers[stranger])
	case called || !s.listened:
		return because(wait, "about to bootstrap the cluster")
	}
	return because(found, "no server has data")
}

// awaitSilent waits for the servers that may hold the cluster. A coordinator holds
// no keys, so the operator may start it without them.
func (s situation) awaitSilent(missing answers) decision {
	d := because(wait, "this server has no data, and is waiting to hear from %s", missing)
	if s.coordinator {
		return d.advise("start the nodes there; if those hosts are lost, %s", s.forceAdvice())
	}
	return d.advise("start the nodes there")
}

// mayJoin decides for a server without data that finds the quorum q. It never
// takes its former identity, whose promises to raft it has forgotten.
func (s situation) mayJoin(q answer) decision {
	former, hasFormer := q.members.byAddress(s.me())
	learner, hasLearner := q.members.find(func(m raftMember) bool { return m.IsLearner })
	// A cluster keeps calling its members. If it calls elsewhere, the identity is in use there.
	called := slices.ContainsFunc(s.callers, func(c caller) bool { return c.clusterID == q.clusterID })
	switch {
	case hasFormer && former.IsLearner && called: // It would keep others from joining while this one lacks room.
		return because(remove, "this server has lost its data").through(q, former.ID)
	case s.room == room{}:
		return because(wait, "waiting for the cluster to tell the size of its database")
	case !s.room.suffices():
		return because(wait, "no room to join: %s", s.room).stuckUntil("free or enlarge the disk; data that was set aside takes space too")
	case hasFormer && !s.servers.canSpare(q, former):
		return because(wait, "waiting for more voters: removing this server's former identity would cost the quorum")
	case hasFormer && !called:
		return because(wait, "this server has no data, and is waiting for its cluster to call it").
			advise("if that lasts, check whether %s leads to another machine", s.me().host)
	case hasFormer:
		return because(remove, "this server has lost its data").through(q, former.ID)
	case len(q.members) >= len(s.servers):
		return because(wait, "the cluster is complete without this server, but has %s", s.unlisted(q.members)).
			stuckUntil("fix the configuration file, or run `metaetcd node forget HOST`")
	case hasLearner:
		return because(wait, "waiting for %s to finish joining", learner).advise("if its host is gone, run `metaetcd node forget HOST`")
	}
	return because(join, "the cluster lacks this server").through(q, 0)
}
