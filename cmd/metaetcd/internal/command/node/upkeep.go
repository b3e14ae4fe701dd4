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

	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/command/node/rules"
	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/space"
	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// This file carries out the decisions of rules.DecideSpace. Their actions are slow, so
// they run concurrently with supervise.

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

var upkeepPaces = map[rules.Action]pace{
	rules.Defragment: {5 * time.Minute, time.Hour}, // each attempt stalls the server
	rules.HandOver:   {30 * time.Second, 10 * time.Minute},
	rules.Disarm:     {upkeepInterval, time.Minute},
}

// upkeep keeps the database of one server small.
type upkeep struct {
	server       *server
	last         rules.Action // of the previous look
	queue        []int        // likewise
	due, idle    streak
	defragmented time.Time
	backoff      actionBackoff
	journal      journal
}

// keepUp looks and acts until ctx ends.
func (s *server) keepUp(ctx context.Context) {
	u := &upkeep{server: s, backoff: s.metrics.newActionBackoff(s.name)}
	for syncutil.Pause(ctx, upkeepInterval) == nil {
		u.step(ctx)
	}
}

func (u *upkeep) step(ctx context.Context) {
	s := u.server
	if u.last == rules.Defragment { // The room that this look finds must not be promised to another server too.
		if !s.defragmenting.TryLock() {
			u.last = rules.Run
			return
		}
		defer s.defragmenting.Unlock()
	}
	now, answers := s.lookAtDatabases(ctx)
	now.Idle = u.idle.update(answers && now.IsSettled() && slices.Equal(now.Queue(), u.queue))
	u.queue = now.Queue()
	if !answers {
		u.last = rules.Run
		return
	}
	now.Resting = time.Since(u.defragmented) < restTime
	now.Failing = u.backoff.pauses(rules.Defragment)
	d := rules.DecideSpace(now)
	confirmed := d.Action == u.last
	u.last = d.Action
	own := now.Statuses[now.Self]
	overdue := u.due.update(now.IsDue(own)) > overdueTime
	switch {
	case !confirmed:
		// A copy that is made early in a compaction would keep most of the history.
		if now.IsDue(own) && d.Action != rules.Run && status.Code(s.settle(ctx)) == codes.DeadlineExceeded {
			u.last = rules.Run
		}
		return
	case d.Action == rules.Wait:
		u.backoff.note(rules.Defragment, errors.New(d.Why))
	case d.Action != rules.Run:
		u.last = rules.Run
		d = u.act(ctx, d, own)
	case overdue:
		d = rules.Because(rules.Run, "cannot defragment: this server has been waiting for its turn for hours").
			Advise("check that the other hosts are up, and that their servers have no other alarm")
		u.backoff.note(rules.Defragment, errors.New(d.Why))
	case !now.IsDue(own):
		u.backoff.end()
		if space.HasAlarm(own) {
			_ = s.settle(ctx) // The next look tries again.
		}
	}
	if d.Why != "" && ctx.Err() == nil {
		u.journal.note(s.lg, d)
	}
}

// act carries out a decision, and returns what is to be said if that fails.
func (u *upkeep) act(ctx context.Context, d rules.Decision, own *pb.StatusResponse) rules.Decision {
	err := u.backoff.try(d.Action, upkeepPaces[d.Action], func() error { return u.server.actOnSpace(ctx, d, own) })
	switch {
	case status.Code(err) == codes.PermissionDenied:
		return d.Failed(err).Advise("give the node's etcd user the role root")
	case err != nil:
		return d.Failed(err).Advise("check the disk, and etcd's lines in the log")
	case d.Action == rules.Defragment:
		u.defragmented = time.Now()
	}
	return rules.Decision{Action: rules.Run}
}

// lookAtDatabases asks our own server and, if that needs anything, the others. answers
// reports whether our own has answered.
func (s *server) lookAtDatabases(ctx context.Context) (now rules.Databases, answers bool) {
	if !s.health().ready {
		return now, false
	}
	ctx, cancel := context.WithTimeout(ctx, s.probeTimeout)
	defer cancel()
	own, err := s.askStatus(ctx, s.address())
	if err != nil {
		return now, false
	}
	now = rules.Databases{Statuses: make([]*pb.StatusResponse, len(s.servers)), Self: s.self, Whole: s.isWhole()}
	now.Statuses[s.self] = own
	if !now.IsDue(own) && !space.HasAlarm(own) {
		return now, true
	}
	// A server may have begun to lag since supervise last asked it; see rest.
	var voting sync.WaitGroup
	voting.Go(func() { now.Whole = now.Whole && len(s.probe(ctx, s.self).LargestQuorumGroup()) == len(s.servers) })
	_ = syncutil.FanOutAll(len(s.servers), func(i int) (err error) {
		if i != s.self {
			now.Statuses[i], err = s.askStatus(ctx, s.servers[i])
		}
		return err
	})
	voting.Wait()
	now.Room = rules.RoomToDefragment(own.DbSizeInUse, len(s.local), s.disk.Free())
	return now, true
}

func (s *server) settle(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, defragmentTimeout)
	defer cancel()
	return space.Settle(ctx, pb.NewKVClient(s.clients[s.address()].ActiveConnection()))
}

func (s *server) actOnSpace(ctx context.Context, d rules.Decision, own *pb.StatusResponse) (err error) {
	s.lg.Info(d.Why, zap.String("action", string(d.Action)), zap.Int64("free_bytes", own.DbSize-own.DbSizeInUse))
	timeout := changeTimeout
	if d.Action == rules.Defragment {
		timeout = defragmentTimeout
	}
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	switch etcd := pb.NewMaintenanceClient(s.clients[s.address()].ActiveConnection()); d.Action {
	case rules.Defragment:
		_, err = etcd.Defragment(ctx, &pb.DefragmentRequest{})
	case rules.HandOver:
		_, err = etcd.MoveLeader(ctx, &pb.MoveLeaderRequest{TargetID: d.Target})
	case rules.Disarm:
		err = space.Disarm(ctx, etcd)
	}
	if err == nil {
		s.metrics.actions.WithLabelValues(s.name, string(d.Action)).Inc()
	}
	return err
}
