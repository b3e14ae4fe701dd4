package rules

import "slices"

// withoutData decides for a server that has no data, and runs no etcd.
func (s Situation) withoutData() Decision {
	switch quorums := s.Servers.Quorums(); {
	case len(quorums) == 0:
		return s.mayFound()
	case !s.Servers.Split():
		return s.mayJoin(quorums[0])
	case len(s.chosen()) > 0:
		return s.mayJoin(s.chosen()[0])
	default:
		return Because(Wait, "%s are not one cluster", quorums).StuckUntil("run %s on the hosts of the wrong one", s.command("set-aside"))
	}
}

// mayFound decides for a server without data that finds no quorum. For a member, silence
// never counts as empty: the silent server may hold the cluster. The coordinator needs
// only a majority once the meta cluster exists, because the members then fence its predecessor.
func (s Situation) mayFound() Decision {
	others, lower := s.Others(), s.Servers[:s.Self]
	holders, missing := others.In(Held, Running), others.In(Silent)
	differing := others.In(Empty).Where(func(a Answer) bool { return !a.SameList })
	// The lowest of those that the operator has chosen founds, or else the lowest of all.
	founders := lower.In(Founding)
	if !s.Ordered {
		founders = others.Where(func(a Answer) bool { return a.State == Founding || a.WasEmpty })
	}
	canFence := s.Verdict.Known && s.Verdict.Recorded != 0
	needsAll := !s.Ordered && (!canFence || !s.MostAnswer())
	stranger := slices.IndexFunc(s.Callers, func(c Caller) bool { return !c.isAmong(others) })
	called := slices.ContainsFunc(s.Callers, func(c Caller) bool { return !c.isAmong(others.In(Empty, Founding)) })
	switch {
	case len(holders) > 0 && s.Ordered && s.Coordinator:
		return Because(Wait, "waiting for a quorum to join; data is on %s", holders).
			Advise("if none comes, run %s there too", s.command("force"))
	case len(holders) > 0:
		return Because(Wait, "waiting for a quorum to join; data is on %s", holders)
	case len(founders) > 0:
		return Because(Wait, "waiting for %s to bootstrap the cluster", founders[:1])
	case len(missing) > 0 && needsAll:
		return s.awaitSilent(missing)
	case len(differing) > 0:
		return Because(Wait, "the configuration file on %s lists other endpoints for this cluster", differing).
			StuckUntil("make the files equal, and restart the nodes")
	case !s.Ordered && len(lower.In(Empty)) > 0:
		return Because(Wait, "waiting for %s to bootstrap the cluster", lower.In(Empty)[:1])
	case stranger >= 0:
		return reportCaller(s.Callers[stranger])
	case called || !s.Listened:
		return Because(Wait, "about to bootstrap the cluster")
	}
	return Because(Bootstrap, "no server has data")
}

// awaitSilent waits for the servers that may hold the cluster. A coordinator holds
// no keys, so the operator may start it without them.
func (s Situation) awaitSilent(missing Answers) Decision {
	d := Because(Wait, "this server has no data, and is waiting to hear from %s", missing)
	if s.Coordinator {
		return d.Advise("start the nodes there; if those hosts are lost, %s", s.forceAdvice())
	}
	return d.Advise("start the nodes there")
}

// mayJoin decides for a server without data that finds the quorum q. It never
// takes its former identity, whose promises to raft it has forgotten.
func (s Situation) mayJoin(q Answer) Decision {
	former, hasFormer := q.Members.ByAddress(s.Me())
	learner, hasLearner := q.Members.Find(func(m RaftMember) bool { return m.IsLearner })
	// A cluster keeps calling its members. If it calls elsewhere, the identity is in use there.
	called := slices.ContainsFunc(s.Callers, func(c Caller) bool { return c.ClusterID == q.ClusterID })
	switch {
	case hasFormer && former.IsLearner && called: // It would keep others from joining while this one lacks room.
		return Because(Remove, "this server has lost its data").through(q, former.ID)
	case s.Room == Room{}:
		return Because(Wait, "waiting for the cluster to tell the size of its database")
	case !s.Room.Suffices():
		return Because(Wait, "no room to join: %s", s.Room).StuckUntil("free or enlarge the disk; data that was set aside takes space too")
	case hasFormer && !s.Servers.CanSpare(q, former):
		return Because(Wait, "waiting for more voters: removing this server's former identity would cost the quorum")
	case hasFormer && !called:
		return Because(Wait, "this server has no data, and is waiting for its cluster to call it").
			Advise("if that lasts, check whether %s leads to another machine", s.Me().Host)
	case hasFormer:
		return Because(Remove, "this server has lost its data").through(q, former.ID)
	case len(q.Members) >= len(s.Servers):
		return Because(Wait, "the cluster is complete without this server, but has %s", s.unlisted(q.Members)).
			StuckUntil("fix the configuration file, or run `metaetcd node forget HOST`")
	case hasLearner:
		return Because(Wait, "waiting for %s to finish joining", learner).Advise("if its host is gone, run `metaetcd node forget HOST`")
	}
	return Because(Join, "the cluster lacks this server").through(q, 0)
}
