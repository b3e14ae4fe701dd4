package faults

import (
	"context"
	"fmt"
	"math/rand/v2"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"
	"golang.org/x/sync/errgroup"

	"github.com/metaetcd/metaetcd/internal/testutil/seed"
	"github.com/metaetcd/metaetcd/internal/testutil/tier"
	"github.com/metaetcd/metaetcd/tests/internal/phase"
	"github.com/metaetcd/metaetcd/tests/internal/scenario"
	"github.com/metaetcd/metaetcd/tests/internal/workload"
)

const (
	// concurrentVictims is how many processes head for a crash at once.
	concurrentVictims = 3
	// perMember is the number of accounts on each member. It exceeds what the
	// victims need, so that each finds accounts that no recent crash has
	// locked. One transaction opens them all.
	perMember = 42
	// allStepsTimeout is how long a victim may take to reach its remaining
	// crash steps after the first.
	allStepsTimeout = time.Second
	// firstStepTimeout is how long a victim may take to reach its first step.
	firstStepTimeout = 10 * time.Second
	// pastLists is around how many writes the past is listed at the end.
	pastLists = 24
)

// TestCrashDuringTransfer crashes processes at every step of a transfer over
// all members, from the first lock to the last part. Other processes promptly
// finish or abort the transfers, and no reader sees half of one.
func TestCrashDuringTransfer(t *testing.T) {
	tier.Set(t, tier.CI)
	b := newFixture(t, 2)
	bank := b.OpenBank(perMember)
	locks := b.watchLocks()
	b.Work(workload.Load{Bank: bank, Tellers: 2, Pace: 3 * pace, Lists: true})
	crashes := b.crashInTransfers(bank, tier.Size(2, 32), false)
	b.listPast()
	h := b.Finish()
	locks.requireReleased()
	requireOutcomes(t, h, crashes)
}

// TestCrashDuringTransferWithMemberLocks is TestCrashDuringTransfer with
// transfers that lock whole members.
func TestCrashDuringTransferWithMemberLocks(t *testing.T) {
	tier.Set(t, tier.CI)
	b := newFixture(t, 2)
	bank := b.OpenBank(perMember)
	locks := b.watchLocks()
	b.Work(workload.Load{Bank: bank, Tellers: 2, Pace: 3 * pace, Lists: true})
	crashes := b.crashInTransfers(bank, tier.Size(1, 50), true)
	h := b.Finish()
	locks.requireReleased()
	requireOutcomes(t, h, crashes)
}

// TestTransfersWhileAMemberRestarts restarts each member in turn while
// processes crash during transfers.
func TestTransfersWhileAMemberRestarts(t *testing.T) {
	tier.Set(t, tier.CI)
	b := newFixture(t, 2)
	b.transfersDuring(func(i int) {
		m := b.Cluster.Members[i]
		m.Stop()
		time.Sleep(seed.N(t, 500*time.Millisecond))
		m.Start()
		b.writesAgain()
	})
}

// TestTransfersWhileTheCoordinatorIsLost wipes the coordinator while processes
// crash during transfers.
func TestTransfersWhileTheCoordinatorIsLost(t *testing.T) {
	tier.Set(t, tier.CI)
	b := newFixture(t, 2)
	b.transfersDuring(func(int) {
		b.Cluster.Coordinator.Stop()
		b.Cluster.Coordinator.Wipe()
		time.Sleep(seed.N(t, 200*time.Millisecond))
		b.Cluster.Coordinator.Start()
		b.writesAgain()
	})
}

// transfersDuring runs transfers and crashes while it calls fault for each
// member. fault must undo its damage before it returns.
func (b *fixture) transfersDuring(fault func(i int)) {
	b.T.Helper()
	bank := b.OpenBank(perMember)
	locks := b.watchLocks()
	b.Work(workload.Load{Bank: bank, Tellers: 2, Pace: 2 * pace, Lists: true})
	dying := make(chan []crash, 1)
	go func() { dying <- b.crashInTransfers(bank, rounds(2), false) }()
	for i := range rounds(1) * members {
		time.Sleep(seed.N(b.T, 500*time.Millisecond))
		fault(i % members)
	}
	crashes := <-dying
	b.listPast()
	h := b.Finish()
	locks.requireReleased()
	requireOutcomes(b.T, h, crashes)
}

// crash is a transfer that was in progress when its process crashed.
type crash struct {
	txnProgress
	process string
}

// crashInTransfers crashes processes, a few at a time, until at least n
// transfers were interrupted at every step. Each process has transfers stuck at
// many steps, or at one if whole members are locked.
func (b *fixture) crashInTransfers(bank *workload.Bank, n int, wholeMembers bool) []crash {
	b.T.Helper()
	begin := time.Now()
	triples := make(chan []string, len(bank.Accounts)/members)
	for i := 0; i < len(bank.Accounts); i += members {
		triples <- bank.Accounts[i : i+members]
	}
	locked := members - 1 // The remaining member takes the decision.
	if wholeMembers {
		locked = members
	}
	todo := &crashSchedule{random: seed.Rand(b.T), steps: stepsOf(locked), left: map[step]int{}}
	for _, s := range todo.steps {
		todo.left[s] = n
	}
	ctx, cancel := context.WithTimeout(b.T.Context(), 5*time.Minute+time.Duration(n)*time.Minute)
	defer cancel()
	g, ctx := errgroup.WithContext(ctx)
	for range concurrentVictims {
		g.Go(func() error {
			for {
				name, next := todo.next(wholeMembers)
				if len(next) == 0 {
					return nil
				}
				txns, err := b.crashAt(ctx, name, locked, next, triples, wholeMembers)
				if err != nil {
					return fmt.Errorf("%s: %w", name, err)
				}
				todo.add(name, txns)
			}
		})
	}
	if err := g.Wait(); err != nil {
		b.T.Errorf("a process should have died: %v; still to come: %v", err, todo.left)
	}
	b.T.Logf("%d processes crashed during %d transfers within %s", todo.processes, len(todo.all), time.Since(begin))
	return todo.all
}

// crashSchedule tracks past and remaining crashes.
type crashSchedule struct {
	random *rand.Rand
	steps  []step

	mu        sync.Mutex
	left      map[step]int
	all       []crash
	processes int
}

// next returns the name of the next victim and the steps for it to crash at, or
// no steps if there have been enough crashes. Decisions are removed in batches,
// so it picks at most one cleanup step.
func (d *crashSchedule) next(one bool) (name string, next []step) {
	d.mu.Lock()
	defer d.mu.Unlock()
	var tidying bool
	for _, i := range d.random.Perm(len(d.steps)) {
		s := d.steps[i]
		tidies := s.at == beforeCleanup || s.at == afterCleanup
		if d.left[s] <= 0 || tidying && tidies {
			continue
		}
		tidying = tidying || tidies
		next = append(next, s)
		if one {
			break
		}
	}
	d.processes++
	return fmt.Sprintf("victim%d", d.processes), next
}

func (d *crashSchedule) add(process string, txns []txnProgress) {
	d.mu.Lock()
	defer d.mu.Unlock()
	for _, f := range txns {
		d.left[f.step]--
		d.all = append(d.all, crash{f, process})
	}
}

// transferSpacing separates the starts of transfers so that they are not
// batched.
const transferSpacing = 3 * pace

// crashAt opens a process and starts a transfer for each step. It crashes the
// process when all are stuck at their steps, or after a timeout.
func (b *fixture) crashAt(ctx context.Context, name string, locked int, steps []step, triples chan []string, wholeMembers bool) ([]txnProgress, error) {
	p, err := scenario.TryOpen(ctx, b.T, b.Cluster)
	if err != nil { // A server is unavailable.
		time.Sleep(10 * pace)
		return nil, ctx.Err()
	}
	p.Client = b.Run.Join(name, p.Meta)
	plan := newCrashPlan(locked, steps...)
	// A request that gave up before the crash would let its transfer start over, and commit.
	crashed := make(chan struct{})
	p.At(plan.blocks, scenario.Always, func(ctx context.Context, p *scenario.Process, c scenario.Call) error {
		<-crashed
		return scenario.Hang(ctx, p, c)
	})
	p.At(scenario.After(phase.Lock.Is), scenario.Always, plan.delay)
	var conditions []clientv3.Cmp
	if wholeMembers { // Comparing an empty range locks all members.
		conditions = append(conditions, clientv3.Compare(clientv3.CreateRevision("nobody/"), "=", 0).WithPrefix())
	}
	var work sync.WaitGroup
	var taken [][]string
	defer func() { // Return the accounts only now, because they identify the crash.
		for _, accounts := range taken {
			triples <- accounts
		}
	}()
	for range steps {
		time.Sleep(transferSpacing)
		accounts := <-triples
		taken = append(taken, accounts)
		work.Go(func() {
			for done, err := false, error(nil); !done && err == nil; {
				done, err = p.TransferIf(ctx, conditions, accounts...)
			}
		})
	}
	finished := make(chan struct{}) // stays open while a transfer is stuck
	go func() {
		work.Wait()
		close(finished)
	}()
	select {
	case <-plan.first:
	case <-finished:
	case <-time.After(firstStepTimeout):
	}
	select {
	case <-plan.all:
	case <-time.After(allStepsTimeout): // Parts may still be in flight after the transfers return.
	}
	p.Crash()
	close(crashed)
	p.Leave()
	<-finished
	return plan.reached(), ctx.Err()
}

// requireOutcomes requires that an interrupted transfer took effect if and only
// if it was decided.
func requireOutcomes(t *testing.T, h *workload.History, crashes []crash) {
	t.Helper()
	happened := map[string]bool{}
	for _, ev := range h.Events() {
		happened[string(ev.Kv.Value)] = true
	}
	byKey := map[string]*workload.Write{}
	for _, w := range h.Writes {
		for _, e := range w.Effects {
			byKey[w.Client+e.Key] = w
		}
	}
	count := map[string]int{}
	for _, d := range crashes {
		w := byKey[d.process+d.key]
		require.NotNil(t, w, "%s crashed during a transfer of %s that it never made", d.process, d.key)
		require.Equal(t, d.happens, happened[w.Effects[0].Value], "%s, whose writer crashed when %s: wrong outcome", w, d.name)
		count[d.name]++
	}
	t.Logf("deaths at each step: %v", count)
}

// listPast stops the load and lists many past revisions through a new process.
func (b *fixture) listPast() {
	b.T.Helper()
	b.StopWorkers()
	b.Add()
	b.ListPast(pastLists)
}
