package node

import (
	"context"
	"errors"
	"os"
	"slices"
	"sync"
	"time"
)

// This file gathers the situation of a server.

// memory is what a server carries from one look to the next. A node that restarts loses
// it, and then only waits longer.
type memory struct {
	stored      stored
	lastData    data
	answered    bool // the current etcd has
	askedBefore bool // the last look needed the members

	leaderless, unready, unresponsiveFor, resetPending streak
}

// streak measures how long something has been true each time that it was looked at.
type streak struct{ since time.Time }

// update records a look, and returns the length.
func (s *streak) update(holds bool) time.Duration {
	if !holds {
		s.since = time.Time{}
	} else if s.since.IsZero() {
		s.since = time.Now()
	}
	return s.length()
}

func (s *streak) length() time.Duration {
	if s.since.IsZero() {
		return 0
	}
	return time.Since(s.since)
}

// remember notes what the next situation has to know about a decision.
func (m *memory) remember(d decision) {
	m.resetPending.update(d.resetPending)
	if d.action == wait || d.action == force { // an etcd that is kept down has not failed to get a quorum
		m.leaderless.update(false)
	}
}

// observe returns the situation, which is complete even if there is an error.
func (s *server) observe(ctx context.Context) (situation, error) {
	// The disk comes first: a member list that is read later has every identity in it.
	has, started := s.readDisk()
	order, orderErr := s.disk.ordered()
	now := situation{
		name: s.name, coordinator: s.name == coordinatorName, self: s.self,
		data: has, aside: len(s.disk.asides()), ordered: order == has.identity(),
		leaderless: s.leaderless.length(),
	}
	host := s.address().host
	now.faults = hostFaults{order: orderErr, keyPair: s.checkKeyPair(host), certificate: s.checkCertificate(host)}
	if !started {
		now.faults.unwritable = s.disk.unwritable(has)
	}
	err := s.standIn(now, started)
	now.stored = s.stored
	s.askAround(ctx, &now)

	own, hasQuorum := now.own(), len(now.quorums()) > 0
	s.answered = started && (s.answered || own.state == running)
	if own.quorum && s.etcd.isStable() {
		s.etcd.resetExits()
	}
	now.etcd = s.etcd.condition()
	now.etcd.started = started
	now.etcd.unresponsiveFor = s.unresponsiveFor.update(s.answered && os.IsTimeout(own.err))
	now.leaderless = s.leaderless.update(has.kind == hasLog && !hasQuorum)
	now.resetPending = s.resetPending.length()
	now.unready = s.unready.update(!own.quorum)

	// The node's own files go once they have served.
	if has.kind == hasLog && !has.unused {
		err = errors.Join(err, has.settle())
	}
	if has.ranAlone && own.quorum && len(own.members.voters()) > 1 {
		now.data.ranAlone, now.data.allowed = false, false
		err = errors.Join(err, has.endAlone())
	}
	if order != "" && has.kind != unreadable && (!now.ordered || hasQuorum && !now.isHalfForced()) {
		now.ordered = false
		err = errors.Join(err, s.disk.dropOrder())
	}
	return now, err
}

// readDisk reads the data, and stops an etcd whose data has vanished under it.
func (s *server) readDisk() (has data, started bool) {
	started = s.etcd.running() // first, so that an etcd that is down has written all that it will
	has = s.disk.read()
	if has.unused && !started { // A cluster's first server would never learn that it is a voter.
		has = data{dir: has.dir, starting: true}
	}
	if has.isGone() {
		s.etcd.stop(0)
		started = false
		if s.lastData.kind != noData {
			s.etcd.resetExits()
		}
	}
	s.lastData = has
	return has, started
}

// standIn keeps a placeholder on the peer port while etcd is down, and makes it tell
// the truth about the data.
func (s *server) standIn(now situation, started bool) (err error) {
	says := heldWord
	switch {
	case now.data.kind == noData && now.ordered:
		says = foundingWord
	case now.data.kind == noData:
		says = emptyWord
	}
	if p := s.placeholder; p != nil && (p.says != says || p.has != now.data) {
		s.closePlaceholder()
	}
	if started || s.placeholder != nil {
		return nil
	}
	s.stored = stored{}
	if now.data.kind == hasLog {
		now.data.removeCopies()
		if err := now.data.installReceived(s.lg); err != nil {
			return err
		}
		s.stored = now.data.readStored()
	}
	s.placeholder, err = s.newPlaceholder(says, now.data)
	return err
}

// askAround asks the servers and, if the decision may depend on them, the members. The
// members come first, because they are slow, and the servers' answers must be fresh.
func (s *server) askAround(ctx context.Context, now *situation) {
	if !s.askedBefore {
		s.askServers(ctx, now)
	}
	if s.askedBefore || now.asksMembers() {
		now.verdict = s.askMembers(ctx)
		s.askServers(ctx, now)
	}
	s.askedBefore = now.asksMembers()
}

// askServers asks the listed servers, and the placeholder.
func (s *server) askServers(ctx context.Context, now *situation) {
	var wg sync.WaitGroup
	p := s.placeholder
	if p != nil && s.listenIP != s.host { // otherwise the address is this machine's own
		wg.Go(func() { now.taken = s.isTaken(ctx, p) })
	}
	now.servers = s.probe(ctx, s.self)
	s.askRemovals(ctx, now)
	if now.data.kind == noData {
		now.room = s.askRoom(ctx, now.servers.quorums())
	}
	wg.Wait()
	if p != nil {
		now.listened, now.callers = p.calls()
	}
}

// askRoom returns the room to join, or zero if none of the servers tells the size of its database.
func (s *server) askRoom(ctx context.Context, quorums answers) room {
	for _, q := range quorums {
		if status, err := s.askStatus(ctx, q.address); err == nil {
			return roomToJoin(status.DbSize, s.disk.free())
		}
	}
	return room{}
}

// askRemovals asks each quorum of our cluster that lacks us whom of our side it has
// removed. It asks our own etcd the same about theirs, since s.stored dates from its start.
func (s *server) askRemovals(ctx context.Context, now *situation) {
	ours := now.members().ids()
	if !slices.Contains(ours, now.data.memberID) {
		ours = append(ours, now.data.memberID)
	}
	for i, q := range now.servers {
		if !q.quorum || q.clusterID != now.data.clusterID || q.members.has(now.data.memberID) {
			continue
		}
		now.servers[i].removed = s.removedAmong(ctx, q, ours)
		if own := now.own(); own.state == running {
			now.stored.removed = slices.Concat(now.stored.removed, s.removedAmong(ctx, own, q.members.ids()))
		}
	}
}

// isTaken reports whether those who call this server's address reach another machine
// that plays its part.
func (s *server) isTaken(ctx context.Context, p *placeholder) bool {
	a, err := s.askPeer(ctx, s.outside, s.address())
	if a.state == running {
		return a.memberID != 0 // an outdated DNS record can lead to a server that has another address
	}
	return err == nil && a.nonce != p.nonce
}
