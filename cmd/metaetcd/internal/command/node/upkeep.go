package node

import (
	"context"
	"errors"
	"slices"
	"sync"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.uber.org/zap"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/space"
	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// This file carries out the rules of decide_space.go. Their actions are slow, so they
// run concurrently with supervise.

const (
	// upkeepInterval is the pause between two looks at the databases. A node acts only on
	// what two looks in a row have found. The pause is longer than a look can take, so a
	// node that had the turn before the first has begun by the second, and its server is silent.
	upkeepInterval    = probeTimeout + time.Second
	defragmentTimeout = 30 * time.Minute
	// restTime keeps a cluster that lives near its quota from being rewritten after every compaction.
	restTime = time.Hour
	// overdueTime is how long a server may be due before that counts as a failure.
	overdueTime = 2 * restTime
)

var upkeepPaces = map[action]pace{
	defragment: {5 * time.Minute, time.Hour}, // each attempt stalls the server
	handOver:   {30 * time.Second, 10 * time.Minute},
	disarm:     {upkeepInterval, time.Minute},
}

// upkeep keeps the database of one server small.
type upkeep struct {
	server       *server
	last         action // of the previous look
	queue        []int  // likewise
	due, idle    streak
	defragmented time.Time
	setback      setback
	journal      journal
}

// keepUp looks and acts until ctx ends.
func (s *server) keepUp(ctx context.Context) {
	u := &upkeep{server: s, setback: s.metrics.newSetback(s.name)}
	for syncutil.Pause(ctx, upkeepInterval) == nil {
		u.step(ctx)
	}
}

func (u *upkeep) step(ctx context.Context) {
	s := u.server
	if u.last == defragment { // The room that this look finds must not be promised to another server too.
		if !s.defragmenting.TryLock() {
			u.last = run
			return
		}
		defer s.defragmenting.Unlock()
	}
	now, answers := s.lookAtDatabases(ctx)
	now.idle = u.idle.update(answers && now.isSettled() && slices.Equal(now.queue(), u.queue))
	u.queue = now.queue()
	if !answers {
		u.last = run
		return
	}
	now.resting = time.Since(u.defragmented) < restTime
	now.failing = u.setback.pauses(defragment)
	d := decideSpace(now)
	confirmed := d.action == u.last
	u.last = d.action
	own := now.statuses[now.self]
	overdue := u.due.update(now.isDue(own)) > overdueTime
	switch {
	case !confirmed:
		// A copy that is made early in a compaction would keep most of the history.
		if now.isDue(own) && d.action != run && status.Code(s.settle(ctx)) == codes.DeadlineExceeded {
			u.last = run
		}
		return
	case d.action == wait:
		u.setback.note(defragment, errors.New(d.why))
	case d.action != run:
		u.last = run
		d = u.act(ctx, d, own)
	case overdue:
		d = because(run, "cannot defragment: this server has been waiting for its turn for hours").
			advise("check that the other hosts are up, and that their servers have no other alarm")
		u.setback.note(defragment, errors.New(d.why))
	case !now.isDue(own):
		u.setback.end()
		if space.HasAlarm(own) {
			_ = s.settle(ctx) // The next look tries again.
		}
	}
	if d.why != "" && ctx.Err() == nil {
		u.journal.note(s.lg, d)
	}
}

// act carries out a decision, and returns what is to be said if that fails.
func (u *upkeep) act(ctx context.Context, d decision, own *pb.StatusResponse) decision {
	err := u.setback.try(d.action, upkeepPaces[d.action], func() error { return u.server.actOnSpace(ctx, d, own) })
	switch {
	case status.Code(err) == codes.PermissionDenied:
		return d.failed(err).advise("give the node's etcd user the role root")
	case err != nil:
		return d.failed(err).advise("check the disk, and etcd's lines in the log")
	case d.action == defragment:
		u.defragmented = time.Now()
	}
	return decision{action: run}
}

// lookAtDatabases asks our own server and, if that needs anything, the others. answers
// reports whether our own has answered.
func (s *server) lookAtDatabases(ctx context.Context) (now databases, answers bool) {
	if !s.health().ready {
		return now, false
	}
	ctx, cancel := context.WithTimeout(ctx, s.probeTimeout)
	defer cancel()
	own, err := s.askStatus(ctx, s.address())
	if err != nil {
		return now, false
	}
	now = databases{statuses: make([]*pb.StatusResponse, len(s.servers)), self: s.self, whole: s.isWhole()}
	now.statuses[s.self] = own
	if !now.isDue(own) && !space.HasAlarm(own) {
		return now, true
	}
	// A server may have begun to lag since supervise last asked it; see rest.
	var voting sync.WaitGroup
	voting.Go(func() { now.whole = now.whole && len(s.probe(ctx, s.self).largestQuorumGroup()) == len(s.servers) })
	_ = syncutil.FanOutAll(len(s.servers), func(i int) (err error) {
		if i != s.self {
			now.statuses[i], err = s.askStatus(ctx, s.servers[i])
		}
		return err
	})
	voting.Wait()
	now.room = roomToDefragment(own.DbSizeInUse, len(s.local), s.disk.free())
	return now, true
}

func (s *server) settle(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, defragmentTimeout)
	defer cancel()
	return space.Settle(ctx, pb.NewKVClient(s.clients[s.address()].ActiveConnection()))
}

func (s *server) actOnSpace(ctx context.Context, d decision, own *pb.StatusResponse) (err error) {
	s.lg.Info(d.why, zap.String("action", string(d.action)), zap.Int64("free_bytes", own.DbSize-own.DbSizeInUse))
	timeout := changeTimeout
	if d.action == defragment {
		timeout = defragmentTimeout
	}
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	switch etcd := pb.NewMaintenanceClient(s.clients[s.address()].ActiveConnection()); d.action {
	case defragment:
		_, err = etcd.Defragment(ctx, &pb.DefragmentRequest{})
	case handOver:
		_, err = etcd.MoveLeader(ctx, &pb.MoveLeaderRequest{TargetID: d.target})
	case disarm:
		err = space.Disarm(ctx, etcd)
	}
	if err == nil {
		s.metrics.actions.WithLabelValues(s.name, string(d.action)).Inc()
	}
	return err
}
