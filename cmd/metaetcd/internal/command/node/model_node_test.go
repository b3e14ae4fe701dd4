package node

import (
	"cmp"
	"slices"
	"time"
)

// This file has the model's node. It does what observe.go and act.go do, around the real decide.

// modelTick is how much time passes between two looks of a node.
const modelTick = 5 * time.Second

// modelNode is the memory of a node.
type modelNode struct {
	stored                              *entry
	exits                               int
	listening, leaderless, resetPending time.Duration
	pending                             *decision // what it has decided, and not yet done
	stuck                               bool
}

// membersUp assumes that the members run on the same hosts, and have lost no data.
func (w *model) membersUp(from *machine) bool {
	return w.most(w.count(func(h *machine) bool { return reaches(from, h) }))
}

// answer returns what h hears from o.
func (w *model) answer(h, o *machine) answer {
	a := answer{address: o.address, sameList: true}
	switch {
	case !reaches(h, o):
	case o.log == nil && o.ordered:
		a.state = founding
	case o.log == nil:
		a.state = empty
	case !o.started:
		a.state, a.clusterID, a.memberID = held, o.cluster, o.id
		if !o.corrupt {
			a.members = o.log.members
		}
	case o == h || slices.ContainsFunc(o.log.members, func(m raftMember) bool { return m.isAt(o.address) }):
		a.state, a.clusterID, a.memberID = running, o.cluster, o.id
		a.members, a.quorum = o.log.members, o.votes()
		if a.quorum {
			a.removed = o.log.removed
		}
	}
	return a
}

// calls reports whether o's etcd calls h's placeholder.
func calls(o, h *machine) bool {
	if o == h || !o.started || h.started || h.twin || !reaches(h, o) {
		return false
	}
	_, listed := o.log.members.byAddress(h.address)
	return listed
}

func (w *model) observe(h *machine) situation {
	s := situation{name: "ash", coordinator: w.coordinator, self: h.at, room: plenty}
	if h.full {
		diskIsFull(&s)
	}
	for i, o := range w.hosts {
		if i == h.at {
			o = h
		}
		s.servers = append(s.servers, w.answer(h, o))
		if calls(o, h) {
			s.callers = append(s.callers, caller{peer: o.address.peer, clusterID: o.cluster, memberID: o.id})
		}
	}
	if h.votes() && h.log.voters() > 1 {
		h.alone = ""
	}
	if h.log != nil {
		s.data = data{kind: hasLog, clusterID: h.cluster, memberID: h.id, ranAlone: h.alone != "", allowed: h.alone == h.address.peer}
	}
	if !h.started {
		h.stored = h.log
	}
	if h.stored != nil && !h.corrupt {
		s.stored = stored{members: h.stored.members, removed: h.stored.removed}
	}
	if h.started {
		s.stored.removed = h.log.removed
	}
	s.etcd = condition{started: h.started, exits: h.exits}
	if h.corrupt && h.exits >= maxExits {
		s.etcd.damage = "invalid database"
	}
	hasQuorum := len(s.quorums()) > 0
	if hasQuorum || h.log == nil {
		h.leaderless = 0
	}
	h.ordered = h.ordered && !hasQuorum
	s.ordered = h.ordered
	s.taken = h.twin && !h.started && reaches(h, w.hosts[h.at])
	s.listened = h.listening >= quietTime
	s.leaderless, s.resetPending = h.leaderless, h.resetPending
	if w.late && !h.votes() {
		s.unready = lagTime
	}
	return s
}

// step lets a node finish its last decision, or make the next. A slow one acts a step later.
func (w *model) step(h *machine, slow bool) {
	if !h.up {
		return
	}
	if d := h.pending; d != nil {
		h.pending = nil
		w.act(h, *d, true)
		return
	}
	s := w.observe(h)
	if s.asksMembers() && w.membersUp(h) {
		s.verdict = verdict{known: true, recorded: w.recorded}
		if w.memberFull {
			memberIsFull(&s)
		}
	}
	told := s
	if w.mislead != nil {
		told.servers = slices.Clone(s.servers)
		w.mislead(w, &told)
	}
	d := decide(told)
	if d.stuck && d.remedy == "" {
		w.fail(noRemedy)
	}
	h.stuck = d.stuck
	h.listening += modelTick
	if h.leaderless += modelTick; d.action == wait {
		h.leaderless = 0
	}
	if h.resetPending += modelTick; !d.resetPending {
		h.resetPending = 0
	}
	byOperator := h.alone == h.address.peer // who runs `coordinator replace` after a force
	adoptable := byOperator || w.membersUp(h) && s.servers.mayAdopt(h.cluster)
	if w.coordinator && d.action == run && h.leads() && w.recorded != h.cluster && adoptable {
		w.adopt(h)
	}
	if slow {
		h.pending = &d
	} else {
		w.act(h, d, false)
	}
}

// adopt makes h's cluster the coordinator, unless it is an earlier one, or a member is full.
func (w *model) adopt(h *machine) {
	if slices.Contains(w.former, h.cluster) || w.memberFull {
		h.stuck = true
		return
	}
	w.say("%s:adopted", h.name)
	w.former = append(w.former, w.recorded)
	w.recorded = h.cluster
}

// act carries out a decision, which may be outdated.
func (w *model) act(h *machine, d decision, outdated bool) {
	before, commits := h.modelDisk, w.commits
	if d.action.runs() && !h.started {
		w.startOnData(h)
	}
	var via *machine // nil if etcd refuses the request
	if d.via.quorum {
		for _, o := range append([]*machine{h}, w.hosts...) {
			if via == nil && o.address == d.via.address && reaches(h, o) && o.votes() && o.cluster == d.via.clusterID {
				via = o
			}
		}
	}
	switch {
	case d.action == found:
		w.found(h)
	case d.action == force:
		w.force(h)
	case d.action == moveAside || d.action == discard:
		w.checkGivingUp(h, d, outdated)
		h.modelDisk = modelDisk{}
		h.started, h.exits, h.listening = false, 0, 0
	case via == nil:
	case d.action == join:
		w.join(h, via)
	case !via.log.members.has(d.target):
	case d.action == remove:
		if slices.ContainsFunc(via.group, func(o *machine) bool { return o.id == d.target && !o.twin }) {
			w.fail(evicted)
		}
		w.commit(via, func(e *entry) { e.remove(d.target) })
	case d.action == promote && slices.Contains(via.group, h) && !h.votes():
		w.commit(via, func(e *entry) { e.update(h.id, func(m *raftMember) { m.IsLearner = false }) })
	case d.action == readdress:
		w.commit(via, func(e *entry) { e.update(d.target, func(m *raftMember) { m.PeerURLs = []string{h.address.peer} }) })
	}
	if d.action != wait && d.action != run && (h.modelDisk != before || w.commits > commits) {
		w.actions++
		w.say("%s:%s", h.name, d.action)
		w.raft()
	}
}

func (w *model) startOnData(h *machine) {
	if h.log.voters() == 1 && h.log.isVoter(h.id) && !h.corrupt {
		h.alone = cmp.Or(h.alone, byConsent)
	}
	if h.exits <= maxExits { // further attempts change nothing
		w.actions++
	}
	if h.corrupt || h.full {
		h.exits++
		return
	}
	h.started, h.exits = true, 0
	w.raft()
}

func (w *model) found(h *machine) {
	if !w.coordinator && w.within && len(w.acked) > 0 {
		w.fail(foundedTwice)
	}
	id := w.newID()
	h.modelDisk = modelDisk{cluster: w.newID(), id: id, log: &entry{members: raftList{{ID: id, PeerURLs: []string{h.address.peer}}}}}
	h.started, h.stored = true, nil
	if h.ordered {
		h.alone, h.ordered = h.address.peer, false
	}
}

func (w *model) join(h, via *machine) {
	_, inTheWay := via.log.members.find(func(m raftMember) bool { return m.IsLearner || m.isAt(h.address) })
	voters := via.log.voters()
	if unhealthy := voters > 1 && len(via.group) <= (voters+1)/2; inTheWay || unhealthy { // etcd 3.7 refuses both
		return
	}
	if h.full {
		w.fail(filledDisk)
	}
	id := w.newID()
	log := w.commit(via, func(e *entry) {
		e.members = append(e.members, raftMember{ID: id, PeerURLs: []string{h.address.peer}, IsLearner: true})
	})
	h.modelDisk = modelDisk{cluster: via.cluster, id: id, log: log}
	h.started, h.stored = true, nil
}

func (w *model) force(h *machine) {
	w.forces++
	h.log = h.log.next(func(e *entry) {
		for _, m := range h.log.members {
			if m.ID != h.id {
				e.remove(m.ID)
			}
		}
		e.forces = w.forces
	})
	w.forced = h.log
	h.alone = h.address.peer
	h.started, h.ordered = false, false
}
