package node

import (
	"context"
	"errors"
	"os"
	"slices"
	"sync"
	"time"

	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/command/node/datadir"
	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/command/node/rules"
)

// This file gathers the situation of a server.

// memory is what a server carries from one look to the next. A node that restarts loses
// it, and then only waits longer.
type memory struct {
	stored      rules.Stored
	lastData    rules.Data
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
func (m *memory) remember(d rules.Decision) {
	m.resetPending.update(d.ResetPending)
	if d.Action == rules.Wait || d.Action == rules.Force { // an etcd that is kept down has not failed to get a quorum
		m.leaderless.update(false)
	}
}

// observe returns the situation, which is complete even if there is an error.
func (s *server) observe(ctx context.Context) (rules.Situation, error) {
	// The disk comes first: a member list that is read later has every identity in it.
	has, started := s.readDisk()
	order, orderErr := s.disk.Ordered()
	now := rules.Situation{
		Name: s.name, Coordinator: s.name == rules.CoordinatorName, Self: s.self,
		Data: has, Aside: len(s.disk.Asides()), Ordered: order == datadir.Identity(has),
		Leaderless: s.leaderless.length(),
	}
	host := s.address().Host
	now.Faults = rules.HostFaults{Order: orderErr, KeyPair: s.checkKeyPair(host), Certificate: s.checkCertificate(host)}
	if !started {
		now.Faults.Unwritable = s.disk.Unwritable(has)
	}
	err := s.standIn(now, started)
	now.Stored = s.stored
	s.askAround(ctx, &now)

	own, hasQuorum := now.Own(), len(now.Quorums()) > 0
	s.answered = started && (s.answered || own.State == rules.Running)
	if own.Quorum && s.etcd.IsStable() {
		s.etcd.ResetExits()
	}
	now.Etcd = s.etcd.Condition()
	now.Etcd.Started = started
	now.Etcd.UnresponsiveFor = s.unresponsiveFor.update(s.answered && os.IsTimeout(own.Err))
	now.Leaderless = s.leaderless.update(has.Kind == rules.HasLog && !hasQuorum)
	now.ResetPending = s.resetPending.length()
	now.Unready = s.unready.update(!own.Quorum)

	// The node's own files go once they have served.
	if has.Kind == rules.HasLog && !has.Unused {
		err = errors.Join(err, datadir.Settle(has))
	}
	if has.RanAlone && own.Quorum && len(own.Members.Voters()) > 1 {
		now.Data.RanAlone, now.Data.Allowed = false, false
		err = errors.Join(err, datadir.EndAlone(has))
	}
	if order != "" && has.Kind != rules.Unreadable && (!now.Ordered || hasQuorum && !now.IsHalfForced()) {
		now.Ordered = false
		err = errors.Join(err, s.disk.DropOrder())
	}
	return now, err
}

// readDisk reads the data, and stops an etcd whose data has vanished under it.
func (s *server) readDisk() (has rules.Data, started bool) {
	started = s.etcd.Running() // first, so that an etcd that is down has written all that it will
	has = s.disk.Read()
	if has.Unused && !started { // A cluster's first server would never learn that it is a voter.
		has = rules.Data{Dir: has.Dir, Starting: true}
	}
	if has.IsGone() {
		s.etcd.Stop(0)
		started = false
		if s.lastData.Kind != rules.NoData {
			s.etcd.ResetExits()
		}
	}
	s.lastData = has
	return has, started
}

// standIn keeps a placeholder on the peer port while etcd is down, and makes it tell
// the truth about the data.
func (s *server) standIn(now rules.Situation, started bool) (err error) {
	says := heldWord
	switch {
	case now.Data.Kind == rules.NoData && now.Ordered:
		says = foundingWord
	case now.Data.Kind == rules.NoData:
		says = emptyWord
	}
	if p := s.placeholder; p != nil && (p.says != says || p.has != now.Data) {
		s.closePlaceholder()
	}
	if started || s.placeholder != nil {
		return nil
	}
	s.stored = rules.Stored{}
	if now.Data.Kind == rules.HasLog {
		datadir.RemoveCopies(now.Data)
		if err := datadir.InstallReceived(now.Data, s.lg); err != nil {
			return err
		}
		s.stored = datadir.ReadStored(now.Data)
	}
	s.placeholder, err = s.newPlaceholder(says, now.Data)
	return err
}

// askAround asks the servers and, if the decision may depend on them, the members. The
// members come first, because they are slow, and the servers' answers must be fresh.
func (s *server) askAround(ctx context.Context, now *rules.Situation) {
	if !s.askedBefore {
		s.askServers(ctx, now)
	}
	if s.askedBefore || now.AsksMembers() {
		now.Verdict = s.askMembers(ctx)
		s.askServers(ctx, now)
	}
	s.askedBefore = now.AsksMembers()
}

// askServers asks the listed servers, and the placeholder.
func (s *server) askServers(ctx context.Context, now *rules.Situation) {
	var wg sync.WaitGroup
	p := s.placeholder
	if p != nil && s.listenIP != s.host { // otherwise the address is this machine's own
		wg.Go(func() { now.Taken = s.isTaken(ctx, p) })
	}
	now.Servers = s.probe(ctx, s.self)
	s.askRemovals(ctx, now)
	if now.Data.Kind == rules.NoData {
		now.Room = s.askRoom(ctx, now.Servers.Quorums())
	}
	wg.Wait()
	if p != nil {
		now.Listened, now.Callers = p.calls()
	}
}

// askRoom returns the room to join, or zero if none of the servers tells the size of its database.
func (s *server) askRoom(ctx context.Context, quorums rules.Answers) rules.Room {
	for _, q := range quorums {
		if status, err := s.askStatus(ctx, q.Address); err == nil {
			return rules.RoomToJoin(status.DbSize, s.disk.Free())
		}
	}
	return rules.Room{}
}

// askRemovals asks each quorum of our cluster that lacks us whom of our side it has
// removed. It asks our own etcd the same about theirs, since s.stored dates from its start.
func (s *server) askRemovals(ctx context.Context, now *rules.Situation) {
	ours := now.Members().IDs()
	if !slices.Contains(ours, now.Data.MemberID) {
		ours = append(ours, now.Data.MemberID)
	}
	for i, q := range now.Servers {
		if !q.Quorum || q.ClusterID != now.Data.ClusterID || q.Members.Has(now.Data.MemberID) {
			continue
		}
		now.Servers[i].Removed = s.removedAmong(ctx, q, ours)
		if own := now.Own(); own.State == rules.Running {
			now.Stored.Removed = slices.Concat(now.Stored.Removed, s.removedAmong(ctx, own, q.Members.IDs()))
		}
	}
}

// isTaken reports whether those who call this server's address reach another machine
// that plays its part.
func (s *server) isTaken(ctx context.Context, p *placeholder) bool {
	a, err := s.askPeer(ctx, s.outside, s.address())
	if a.State == rules.Running {
		return a.MemberID != 0 // an outdated DNS record can lead to a server that has another address
	}
	return err == nil && a.Nonce != p.nonce
}
