package lease

import (
	"fmt"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"
)

// This file models one grant on two members beside a coordinator that is copied at any
// time, and rolled back to that copy at any later time. It explores every order of the
// requests of the granter, a reaper, a sweep and the rebuilds. The processes remember
// nothing, and the coordinator's clock and revision never reveal the rollback.

const (
	ruleNeedReceipt    rule = "a missing sentinel ends a lease only beside its receipt"
	ruleReceiptAtOnce  rule = "a receipt is put in the transaction that creates the sentinel"
	ruleRestoreReceipt rule = "a rebuild restores the receipt"
	ruleSweepRecords   rule = "a receipt stays until a record is dead or all are gone"
	ruleReadTwice      rule = "the records that show a rollback are read twice"
	ruleRecordsProve   rule = "a missing receipt shows a rollback only beside a live record"
)

// maxRollbackEpoch allows a revoked hold, a loss and a rebuild after the rollback.
const maxRollbackEpoch = 3

type modelCoordinator struct {
	epoch             uint8
	lost              bool // it has no clock, and the next rebuild restores the leases
	sentinel, receipt bool
}

// modelTask is a process that reads the coordinator, and then each member in turn.
type modelTask struct {
	running bool
	epoch   uint8
	next    uint8 // member
	ended   bool  // the reaper has its evidence, and marks the records
	live    bool  // a member has shown a live record
	again   bool  // the reaper reads the records for the second time
}

type rollbackState struct {
	coordinator, copy  modelCoordinator
	copied, rolledBack bool

	epoch   uint8 // of the members
	records [2]modelRecord

	granted bool // the sentinel was created
	mayPut  bool // the granter may still put records

	reaper, sweeper modelTask

	expired  bool // since the lease was last restored
	needless bool // the clock was discarded without a rollback
}

func (s rollbackState) violation() string {
	switch {
	case slices.Contains(s.records[:], recordDead) && !s.expired:
		return "a live lease is reaped"
	case s.needless:
		return "an intact coordinator loses its clock"
	}
	return ""
}

// serves reports whether a request on the coordinator passes the guard of an epoch.
func (s rollbackState) serves(epoch uint8) bool {
	return !s.coordinator.lost && s.coordinator.epoch == epoch
}

type rollbackModel struct {
	without rule
	seen    map[rollbackState]struct{}
	queue   []rollbackState
}

func (m *rollbackModel) has(r rule) bool { return m.without != r }

func (m *rollbackModel) reach(s rollbackState) {
	if _, ok := m.seen[s]; !ok && s.epoch <= maxRollbackEpoch {
		m.seen[s] = struct{}{}
		m.queue = append(m.queue, s)
	}
}

// exploreRollbacks returns the first violation, and the number of states that it has reached.
func exploreRollbacks(without rule) (violation string, states int) {
	m := &rollbackModel{without: without, seen: map[rollbackState]struct{}{}}
	steps := []func(rollbackState){m.grant, m.expire, m.rollBack, m.wipe, m.revokeHold, m.rebuild, m.reap, m.remove, m.sweep}
	for m.reach(rollbackState{}); len(m.queue) > 0; m.queue = m.queue[1:] {
		s := m.queue[0]
		if v := s.violation(); v != "" {
			return fmt.Sprintf("%s: %+v", v, s), len(m.seen)
		}
		for _, step := range steps {
			step(s)
		}
	}
	return "", len(m.seen)
}

// grant takes the granter's next step. Its requests compare epoch 0, and it may skip any member.
func (m *rollbackModel) grant(s rollbackState) {
	switch {
	case s.mayPut:
		for i, rec := range s.records {
			if next := s; rec == recordMissing && s.epoch == 0 {
				next.records[i] = recordLive
				m.reach(next)
			}
		}
		s.mayPut = false
	case s.granted || !s.serves(0):
	case !s.coordinator.receipt && !m.has(ruleReceiptAtOnce):
		s.coordinator.receipt = true
	default:
		s.coordinator.sentinel, s.coordinator.receipt = true, true
		s.granted, s.mayPut = true, true
	}
	m.reach(s)
}

// expire ends the timer. A restored sentinel gets its timer only once there is a clock.
func (m *rollbackModel) expire(s rollbackState) {
	if s.coordinator.sentinel && s.serves(s.epoch) {
		s.coordinator.sentinel, s.expired = false, true
		m.reach(s)
	}
}

func (m *rollbackModel) rollBack(s rollbackState) {
	if s.copied && !s.rolledBack {
		s.coordinator, s.rolledBack = s.copy, true
	} else if !s.copied {
		s.copy, s.copied = s.coordinator, true
	}
	m.reach(s)
}

func (m *rollbackModel) wipe(s rollbackState) {
	s.coordinator = modelCoordinator{lost: true}
	m.reach(s)
}

// revokeHold starts an epoch without restoring any lease, as a freeze does too.
func (m *rollbackModel) revokeHold(s rollbackState) {
	if s.serves(s.epoch) {
		s.epoch++
		s.coordinator.epoch++
		m.reach(s)
	}
}

// rebuild replaces a clock that is lost or behind the members' epoch, and restores the lease.
func (m *rollbackModel) rebuild(s rollbackState) {
	if s.serves(s.epoch) {
		return
	}
	s.epoch++
	s.coordinator.epoch, s.coordinator.lost = s.epoch, false
	live, dead := slices.Contains(s.records[:], recordLive), slices.Contains(s.records[:], recordDead)
	if live && !dead {
		s.coordinator.sentinel, s.expired = true, false
	}
	if (live || dead) && m.has(ruleRestoreReceipt) {
		s.coordinator.receipt = true
	}
	m.reach(s)
}

// reap takes the reaper's next step, or lets it die. If a guard fails, it reaches no other state.
func (m *rollbackModel) reap(s rollbackState) {
	died := s
	died.reaper = modelTask{}
	m.reach(died)

	r, c := &s.reaper, &s.coordinator
	switch {
	case !r.running:
		if !s.granted || c.lost || c.sentinel {
			return
		}
		*r = modelTask{running: true, epoch: c.epoch, ended: c.receipt || !m.has(ruleNeedReceipt)}
	case int(r.next) == len(s.records):
		proven := r.live || !m.has(ruleRecordsProve)
		if r.ended || !proven || !s.serves(r.epoch) {
			return
		}
		if !r.again && m.has(ruleReadTwice) {
			*r = modelTask{running: true, epoch: r.epoch, again: true}
			break
		}
		c.lost, s.needless = true, !s.rolledBack
		*r = modelTask{}
	case r.epoch != s.epoch:
		return
	case r.ended:
		if s.records[r.next] == recordLive {
			s.records[r.next] = recordDead
		}
		r.next++
	case s.records[r.next] == recordDead:
		r.ended, r.next = true, 0
	default:
		r.live = r.live || s.records[r.next] == recordLive
		r.next++
	}
	m.reach(s)
}

// remove lets another reaper finish a lease that has a dead record. It marks the live
// records, and then removes the dead ones. The other model covers the races of those steps.
func (m *rollbackModel) remove(s rollbackState) {
	for i, rec := range s.records {
		next := s
		if rec == recordLive && slices.Contains(s.records[:], recordDead) {
			next.records[i] = recordDead
		} else if rec == recordDead && !slices.Contains(s.records[:], recordLive) {
			next.records[i] = recordMissing
		}
		m.reach(next)
	}
}

// sweep takes the next step of a sweep. A receipt is too young while its granter runs.
func (m *rollbackModel) sweep(s rollbackState) {
	w, c := &s.sweeper, &s.coordinator
	switch {
	case !w.running:
		if !s.granted || s.mayPut || c.lost || !c.receipt || c.sentinel {
			return
		}
		*w = modelTask{running: true, epoch: c.epoch}
	case int(w.next) == len(s.records):
		c.receipt = c.receipt && !s.serves(w.epoch)
		*w = modelTask{}
	case slices.Contains(s.records[:], recordDead):
		w.next = uint8(len(s.records))
	case s.records[w.next] != recordMissing && m.has(ruleSweepRecords):
		*w = modelTask{}
	default:
		w.next++
	}
	m.reach(s)
}

func TestModelSurvivesARollback(t *testing.T) {
	violation, states := exploreRollbacks("")
	t.Logf("%d states", states)
	require.Empty(t, violation)
	for r, want := range map[rule]string{
		ruleNeedReceipt:    "a live lease is reaped",
		ruleReceiptAtOnce:  "a live lease is reaped",
		ruleRestoreReceipt: "an intact coordinator loses its clock",
		ruleSweepRecords:   "an intact coordinator loses its clock",
		ruleReadTwice:      "an intact coordinator loses its clock",
		ruleRecordsProve:   "an intact coordinator loses its clock",
	} {
		violation, _ := exploreRollbacks(r)
		require.Contains(t, violation, want, "the model needs no rule that %s", r)
	}
}
