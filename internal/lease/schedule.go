package lease

import (
	"errors"
	"maps"
	"math/rand/v2"
	"slices"

	"github.com/metaetcd/metaetcd/internal/cluster/member"
	"github.com/metaetcd/metaetcd/internal/etcd/wire"
	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// This file keeps track of the ended grants that a process has yet to see reaped. A grant
// is parked while the rest of its reap needs a member that is down or full. Every lease
// that ends during an outage gets there, so a parked grant is only an entry in a map. One
// goroutine waits for the members, and resumes all parked grants when any member recovers.

// reapStatus is the status of a grant in Lessor.scheduled.
type reapStatus int

const (
	reapRunning reapStatus = iota // or waiting in a backlog
	reapParked
)

// maxBacklogReaps limits the goroutines for grants that are scheduled together, such as
// the leases of a weekend's outage. It is enough to fill all slots.
const maxBacklogReaps = 2 * maxSmallReaps

// schedule ensures that this process or another reaps the grants, which appear to
// have ended.
func (l *Lessor) schedule(grants ...grant) {
	l.mu.Lock()
	defer l.mu.Unlock()
	backlog := make(chan grant, len(grants))
	for _, g := range grants {
		if _, known := l.scheduled[g]; !known {
			l.scheduled[g] = reapRunning
			backlog <- g
		}
	}
	close(backlog)
	for range min(len(backlog), maxBacklogReaps) {
		l.stopper.Spawn(func() {
			for g := range backlog {
				if parked := l.ensureReaped(g); !parked {
					l.unschedule(g)
				}
			}
		})
	}
}

func (l *Lessor) unschedule(g grant) {
	l.mu.Lock()
	defer l.mu.Unlock()
	delete(l.scheduled, g)
}

// takeOver has grants reaped without the wait for other processes, because they
// leave them to this one.
func (l *Lessor) takeOver(grants ...grant) {
	for _, g := range grants {
		l.ended.note(g, 0).reaping.Store(true)
	}
	l.schedule(grants...)
}

// waitsForMember reports whether an attempt that failed with err is pointless to repeat
// before a member recovers.
func (l *Lessor) waitsForMember(out outcome, err error) bool {
	refusal, _ := errors.AsType[*wire.Error](err) // It may be the coordinator's.
	return slices.ContainsFunc(l.cfg.Members, func(m *member.Member) bool {
		if out.state == stateMemberDown {
			return !m.Up()
		}
		return wire.IsFull(err) && refusal != nil && refusal.Member == m.Name && m.HasRefused()
	})
}

// recoveries returns a number that grows whenever a member recovers.
func (l *Lessor) recoveries() (n int64) {
	for _, m := range l.cfg.Members {
		n += m.Recoveries()
	}
	return n
}

// park parks a grant, unless a member has recovered since recoveries returned before.
func (l *Lessor) park(g grant, before int64) (parked bool) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.recoveries() != before {
		return false
	}
	l.scheduled[g] = reapParked
	if !l.awaitsRecovery {
		l.awaitsRecovery = l.stopper.Spawn(func() { l.resumeParked(before) })
	}
	return true
}

// resumeParked waits until a member recovers, and then schedules the parked grants again.
// Nothing announces that a full member has space, so it asks.
func (l *Lessor) resumeParked(before int64) {
	ctx := l.stopper.Context()
	for l.recoveries() == before {
		if syncutil.Pause(ctx, reapRetryDelay/2+rand.N(reapRetryDelay)) != nil || l.retired() {
			return
		}
		_ = syncutil.FanOutAll(len(l.cfg.Members), func(i int) error {
			return l.whileAvailable(ctx, []int{i}, l.cfg.Members[i].StillFull)
		})
	}
	var parked []grant
	l.mu.Lock()
	for g, status := range l.scheduled {
		if status == reapParked {
			parked = append(parked, g)
			delete(l.scheduled, g)
		}
	}
	l.awaitsRecovery = false
	l.mu.Unlock()
	l.takeOver(parked...)
}

// pruneParked forgets the parked grants that are gone, because another process can reach
// all members.
func (l *Lessor) pruneParked() {
	l.mu.Lock()
	defer l.mu.Unlock()
	maps.DeleteFunc(l.scheduled, func(g grant, status reapStatus) bool {
		present, _ := l.cache.state(g)
		return status == reapParked && !present
	})
}
