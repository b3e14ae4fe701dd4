package crosstxn

import (
	"context"
	"slices"
	"sync"
	"time"

	lru "github.com/hashicorp/golang-lru/v2"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/metaetcd/metaetcd/internal/cluster/member"
	"github.com/metaetcd/metaetcd/internal/cluster/request"
	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/kv/translate"
	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// sweepEvery is how long finished decisions collect, so that one request
// removes many.
const sweepEvery = 100 * time.Millisecond

// mostUndecided bounds how many undecided transactions are remembered: of most of them, no lock is ever seen again.
const mostUndecided = 1024

// decisionCleaner removes decisions whose parts have all been taken, and notes that transactions of this process were given up. They are of no
// use and do no harm: for those that a dead process leaves, see resolver.sweepDecisions. Safe for concurrent use.
type decisionCleaner struct {
	runner    *Runner
	undecided *lru.Cache[format.TxnID, int] // the primaries of transactions that others may still give up; see unlocked

	mu    sync.Mutex
	done  map[int][]format.TxnID // by primary
	awake map[int]bool           // clean runs for it
}

func newDecisionCleaner(r *Runner) *decisionCleaner {
	undecided, _ := lru.New[format.TxnID, int](mostUndecided) // fails only without a size
	return &decisionCleaner{runner: r, undecided: undecided, done: map[int][]format.TxnID{}, awake: map[int]bool{}}
}

// addUndecided takes a transaction that never will be decided: no request that could do it is under way. Others may have noted that they give it
// up, or do so when they find locks that it has left.
func (s *decisionCleaner) addUndecided(primary int, id format.TxnID) {
	s.undecided.Add(id, primary)
	s.add(primary, id)
}

// unlocked takes notice that a transaction has no more locks: if it is an undecided one, others have noted it.
func (s *decisionCleaner) unlocked(id format.TxnID) {
	if primary, ok := s.undecided.Get(id); ok {
		s.add(primary, id)
	}
}

// add takes a decision that is done.
func (s *decisionCleaner) add(primary int, ids ...format.TxnID) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.done[primary] = append(s.done[primary], ids...)
	if !s.awake[primary] {
		s.awake[primary] = s.runner.cfg.Life.Spawn(func() { s.clean(primary) })
	}
}

// take returns the finished decisions of a primary. If there are none, the
// caller, clean, must return.
func (s *decisionCleaner) take(primary int) []format.TxnID {
	s.mu.Lock()
	defer s.mu.Unlock()
	ids := s.done[primary]
	s.done[primary], s.awake[primary] = nil, len(ids) > 0
	return ids
}

// clean removes what is done on a primary until nothing is left. One that does not take it, as it may be out of space, is asked more rarely. When the
// process is over, every request is sent once.
func (s *decisionCleaner) clean(primary int) {
	cfg := &s.runner.cfg
	for {
		_ = syncutil.Pause(cfg.Life.Context(), sweepEvery)
		ids := s.take(primary)
		if len(ids) == 0 {
			return
		}
		for some := range slices.Chunk(ids, translate.Width(cfg.MaxTxnOps)) {
			req := removeDecisions(some)
			for retry := (syncutil.Backoff{}); ; {
				sending, cancel := cfg.Life.Lingering(cfg.Timeout, member.Linger)
				_, err := cfg.Members[primary].Send(sending, req)
				cancel()
				if err == nil || !retry.Wait(cfg.Life.Context()) {
					break
				}
			}
		}
	}
}

// orphanAfter is how long a writer has to remove its own finished decisions.
const orphanAfter = 5 * time.Second

// sweepDecisions removes the finished decisions of dead writers, until ctx
// ends. No lock points to those, so it reads the members: after the streams
// have shown locks, and again until no decision is left.
func (rs *resolver) sweepDecisions(ctx context.Context) {
	for {
		select {
		case <-rs.sweep:
		case <-ctx.Done():
			return
		}
		closed := rs.view.Closed()
		if syncutil.Pause(ctx, orphanAfter) != nil {
			return
		}
		for _, m := range rs.runner.cfg.Members {
			if !rs.runner.cleaner.addClosed(ctx, m, closed) {
				syncutil.Wake(rs.sweep)
			}
		}
	}
}

// addClosed queues the decisions on m at or below the closed revision: all
// their parts are applied. It reports whether m has no other decisions.
func (s *decisionCleaner) addClosed(ctx context.Context, m *member.Member, closed int64) bool {
	ctx, cancel := context.WithTimeout(ctx, s.runner.cfg.Timeout)
	defer cancel()
	decisions, err := m.ReadDecided(ctx)
	complete := err == nil
	for id, d := range decisions {
		switch {
		case d.GivenUp: // it must stay while its writer could still decide
		case slices.ContainsFunc(d.All(id), func(t format.Decided) bool { return t.Stamp > closed }):
			complete = false
		default:
			s.add(m.Index, id)
		}
	}
	return complete
}

func removeDecisions(ids []format.TxnID) *pb.TxnRequest {
	req := &pb.TxnRequest{Success: []*pb.RequestOp{translate.Note()}}
	for _, id := range ids {
		req.Success = append(req.Success, request.Delete(&pb.DeleteRangeRequest{Key: format.TxnKey(id)}))
	}
	return req
}
