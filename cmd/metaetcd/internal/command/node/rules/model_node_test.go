package rules_test

import (
	"cmp"
	"slices"
	"time"

	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/command/node/nodetest"
	. "github.com/metaetcd/metaetcd/cmd/metaetcd/internal/command/node/rules"
)

// This file has the model's node. It does what observe.go and act.go do, around the real decide.

// modelTick is how much time passes between two looks of a node.
const modelTick = 5 * time.Second

// modelNode is the memory of a node.
type modelNode struct {
	stored                              *entry
	exits                               int
	listening, leaderless, resetPending time.Duration
	pending                             *Decision // what it has decided, and not yet done
	stuck                               bool
}

// membersUp assumes that the members run on the same hosts, and have lost no data.
func (w *model) membersUp(from *machine) bool {
	return w.most(w.count(func(h *machine) bool { return reaches(from, h) }))
}

// answer returns what h hears from o.
func (w *model) answer(h, o *machine) Answer {
	a := Answer{Address: o.address, SameList: true}
	switch {
	case !reaches(h, o):
	case o.log == nil && o.ordered:
		a.State = Founding
	case o.log == nil:
		a.State = Empty
	case !o.started:
		a.State, a.ClusterID, a.MemberID = Held, o.cluster, o.id
		if !o.corrupt {
			a.Members = o.log.members
		}
	case o == h || slices.ContainsFunc(o.log.members, func(m RaftMember) bool { return m.IsAt(o.address) }):
		a.State, a.ClusterID, a.MemberID = Running, o.cluster, o.id
		a.Members, a.Quorum = o.log.members, o.votes()
		if a.Quorum {
			a.Removed = o.log.removed
		}
	}
	return a
}

// calls reports whether o's etcd calls h's placeholder.
func calls(o, h *machine) bool {
	if o == h || !o.started || h.started || h.twin || !reaches(h, o) {
		return false
	}
	_, listed := o.log.members.ByAddress(h.address)
	return listed
}

func (w *model) observe(h *machine) Situation {
	s := Situation{Name: "ash", Coordinator: w.coordinator, Self: h.at, Room: nodetest.Plenty}
	if h.full {
		diskIsFull(&s)
	}
	for i, o := range w.hosts {
		if i == h.at {
			o = h
		}
		s.Servers = append(s.Servers, w.answer(h, o))
		if calls(o, h) {
			s.Callers = append(s.Callers, Caller{Peer: o.address.Peer, ClusterID: o.cluster, MemberID: o.id})
		}
	}
	if h.votes() && h.log.voters() > 1 {
		h.alone = ""
	}
	if h.log != nil {
		s.Data = Data{Kind: HasLog, ClusterID: h.cluster, MemberID: h.id, RanAlone: h.alone != "", Allowed: h.alone == h.address.Peer}
	}
	if !h.started {
		h.stored = h.log
	}
	if h.stored != nil && !h.corrupt {
		s.Stored = Stored{Members: h.stored.members, Removed: h.stored.removed}
	}
	if h.started {
		s.Stored.Removed = h.log.removed
	}
	s.Etcd = Condition{Started: h.started, Exits: h.exits}
	if h.corrupt && h.exits >= MaxExits {
		s.Etcd.Damage = "invalid database"
	}
	hasQuorum := len(s.Quorums()) > 0
	if hasQuorum || h.log == nil {
		h.leaderless = 0
	}
	h.ordered = h.ordered && !hasQuorum
	s.Ordered = h.ordered
	s.Taken = h.twin && !h.started && reaches(h, w.hosts[h.at])
	s.Listened = h.listening >= QuietTime
	s.Leaderless, s.ResetPending = h.leaderless, h.resetPending
	if w.late && !h.votes() {
		s.Unready = LagTime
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
	if s.AsksMembers() && w.membersUp(h) {
		s.Verdict = Verdict{Known: true, Recorded: w.recorded}
		if w.memberFull {
			memberIsFull(&s)
		}
	}
	told := s
	if w.mislead != nil {
		told.Servers = slices.Clone(s.Servers)
		w.mislead(w, &told)
	}
	d := Decide(told)
	if d.Stuck && d.Remedy == "" {
		w.fail(noRemedy)
	}
	h.stuck = d.Stuck
	h.listening += modelTick
	if h.leaderless += modelTick; d.Action == Wait {
		h.leaderless = 0
	}
	if h.resetPending += modelTick; !d.ResetPending {
		h.resetPending = 0
	}
	byOperator := h.alone == h.address.Peer // who runs `coordinator replace` after a force
	adoptable := byOperator || w.membersUp(h) && s.Servers.MayAdopt(h.cluster)
	if w.coordinator && d.Action == Run && h.leads() && w.recorded != h.cluster && adoptable {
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
func (w *model) act(h *machine, d Decision, outdated bool) {
	before, commits := h.modelDisk, w.commits
	if d.Action.Runs() && !h.started {
		w.startOnData(h)
	}
	var via *machine // nil if etcd refuses the request
	if d.Via.Quorum {
		for _, o := range append([]*machine{h}, w.hosts...) {
			if via == nil && o.address == d.Via.Address && reaches(h, o) && o.votes() && o.cluster == d.Via.ClusterID {
				via = o
			}
		}
	}
	switch {
	case d.Action == Bootstrap:
		w.found(h)
	case d.Action == Force:
		w.force(h)
	case d.Action == MoveAside || d.Action == Discard:
		w.checkGivingUp(h, d, outdated)
		h.modelDisk = modelDisk{}
		h.started, h.exits, h.listening = false, 0, 0
	case via == nil:
	case d.Action == Join:
		w.join(h, via)
	case !via.log.members.Has(d.Target):
	case d.Action == Remove:
		if slices.ContainsFunc(via.group, func(o *machine) bool { return o.id == d.Target && !o.twin }) {
			w.fail(evicted)
		}
		w.commit(via, func(e *entry) { e.remove(d.Target) })
	case d.Action == Promote && slices.Contains(via.group, h) && !h.votes():
		w.commit(via, func(e *entry) { e.update(h.id, func(m *RaftMember) { m.IsLearner = false }) })
	case d.Action == Readdress:
		w.commit(via, func(e *entry) { e.update(d.Target, func(m *RaftMember) { m.PeerURLs = []string{h.address.Peer} }) })
	}
	if d.Action != Wait && d.Action != Run && (h.modelDisk != before || w.commits > commits) {
		w.actions++
		w.say("%s:%s", h.name, d.Action)
		w.raft()
	}
}

func (w *model) startOnData(h *machine) {
	if h.log.voters() == 1 && h.log.isVoter(h.id) && !h.corrupt {
		h.alone = cmp.Or(h.alone, byConsent)
	}
	if h.exits <= MaxExits { // further attempts change nothing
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
	h.modelDisk = modelDisk{cluster: w.newID(), id: id, log: &entry{members: RaftList{{ID: id, PeerURLs: []string{h.address.Peer}}}}}
	h.started, h.stored = true, nil
	if h.ordered {
		h.alone, h.ordered = h.address.Peer, false
	}
}

func (w *model) join(h, via *machine) {
	_, inTheWay := via.log.members.Find(func(m RaftMember) bool { return m.IsLearner || m.IsAt(h.address) })
	voters := via.log.voters()
	if unhealthy := voters > 1 && len(via.group) <= (voters+1)/2; inTheWay || unhealthy { // etcd 3.7 refuses both
		return
	}
	if h.full {
		w.fail(filledDisk)
	}
	id := w.newID()
	log := w.commit(via, func(e *entry) {
		e.members = append(e.members, RaftMember{ID: id, PeerURLs: []string{h.address.Peer}, IsLearner: true})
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
	h.alone = h.address.Peer
	h.started, h.ordered = false, false
}
