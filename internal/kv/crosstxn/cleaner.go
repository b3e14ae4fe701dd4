package crosstxn

import (
	"context"
	"slices"
	"sync"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/metaetcd/metaetcd/internal/cluster/member"
	"github.com/metaetcd/metaetcd/internal/etcd/request"
	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/kv/translate"
	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// cleanInterval is how long finished decisions accumulate, so that one request
// removes many.
const cleanInterval = 100 * time.Millisecond

// maxUndecided limits the size of decisionCleaner.undecided. Its entries need a limit because most
// of those transactions have left no lock, so nothing signals that they can be forgotten.
const maxUndecided = 1024

// decisionCleaner deletes the records that this process's transactions leave on their primaries:
// fully applied decisions, and abort records. Both are useless but harmless.
// resolver.sweepDecisions finds the decisions that a dead process has left. A decisionCleaner is
// safe for concurrent use.
type decisionCleaner struct {
	runner *Runner
	// undecided holds the primary of each transaction that this process has given up, and for which
	// a resolver may still write an abort record; see the unlocked method.
	undecided *syncutil.LRU[format.TxnID, int]

	mu      sync.Mutex
	done    map[int][]format.TxnID // done holds, by primary, the IDs of the records that are ready to be removed.
	running map[int]bool           // running says, by primary, whether the clean method is running.
}

func newDecisionCleaner(r *Runner) *decisionCleaner {
	undecided := syncutil.NewLRU[format.TxnID, int](maxUndecided)
	return &decisionCleaner{runner: r, undecided: undecided, done: map[int][]format.TxnID{}, running: map[int]bool{}}
}

// addUndecided queues the removal of the abort record of a transaction that this process has given
// up. No decision for the transaction may be in flight. A resolver may have written the record
// already, or may write it later when it finds leftover locks, so addUndecided also remembers the
// transaction for the unlocked method.
func (s *decisionCleaner) addUndecided(primary int, id format.TxnID) {
	s.undecided.Add(id, primary)
	s.add(primary, id)
}

// unlocked is called when a transaction's last lock is gone. If the transaction was passed to
// addUndecided, a resolver has written an abort record to release its locks, so unlocked queues
// that record for removal.
func (s *decisionCleaner) unlocked(id format.TxnID) {
	if primary, ok := s.undecided.Get(id); ok {
		s.add(primary, id)
	}
}

// add queues records for removal.
func (s *decisionCleaner) add(primary int, ids ...format.TxnID) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.done[primary] = append(s.done[primary], ids...)
	if !s.running[primary] {
		s.running[primary] = s.runner.cfg.Stopper.Spawn(func() { s.clean(primary) })
	}
}

// take removes and returns the queued records of a primary. If there are none, it marks the
// primary's clean goroutine as stopped, and that goroutine must then return.
func (s *decisionCleaner) take(primary int) []format.TxnID {
	s.mu.Lock()
	defer s.mu.Unlock()
	ids := s.done[primary]
	s.done[primary] = nil
	s.running[primary] = len(ids) > 0
	return ids
}

// clean removes the queued records from a primary until none is left. It backs
// off if the member fails, for example when it is out of space. After the
// process has stopped, it sends each request only once.
func (s *decisionCleaner) clean(primary int) {
	cfg := &s.runner.cfg
	for {
		_ = syncutil.Pause(cfg.Stopper.Context(), cleanInterval)
		ids := s.take(primary)
		if len(ids) == 0 {
			return
		}
		for chunk := range slices.Chunk(ids, translate.MaxCompares(cfg.MaxTxnOps)) {
			req := removeDecisions(chunk)
			timeout := s.runner.newTimeout(primary)
			for retry := (syncutil.Backoff{}); ; {
				sendCtx, cancel := s.runner.sendContext(timeout)
				_, err := cfg.Members[primary].Send(sendCtx, req)
				cancel()
				if err == nil || !retry.Wait(cfg.Stopper.Context()) {
					break
				}
			}
		}
	}
}

// orphanAfter is how long a writer has to remove its own finished decisions.
const orphanAfter = 5 * time.Second

// sweepDecisions removes the finished decisions of dead writers, until ctx ends. No lock
// points to a finished decision, so sweepDecisions must read the members to find it. It starts
// a sweep after the streams have shown locks, and repeats the sweep until no decision is left.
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

// addClosed reads the decisions on m, and queues for removal those whose stamps are all at or below
// the closed revision, which proves that their parts are applied. It reports whether the read
// succeeded and left no decision for a later sweep.
func (s *decisionCleaner) addClosed(ctx context.Context, m *member.Member, closed int64) bool {
	ctx, cancel := context.WithTimeout(ctx, s.runner.cfg.Timeout)
	defer cancel()
	decisions, err := m.ReadDecided(ctx)
	complete := err == nil
	for id, d := range decisions {
		switch {
		case d.Aborted: // An abort record must stay while its writer could still decide.
		case slices.ContainsFunc(d.All(id), func(t format.Decided) bool { return t.Stamp > closed }):
			complete = false
		default:
			s.add(m.Index, id) //nolint:contextcheck // the removal outlives this read
		}
	}
	return complete
}

func removeDecisions(ids []format.TxnID) *pb.TxnRequest {
	req := &pb.TxnRequest{Success: []*pb.RequestOp{translate.PutManifest()}}
	for _, id := range ids {
		req.Success = append(req.Success, request.Delete(&pb.DeleteRangeRequest{Key: format.TxnKey(id)}))
	}
	return req
}
