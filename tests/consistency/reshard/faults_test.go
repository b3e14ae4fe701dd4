package reshard

import (
	"errors"
	"fmt"
	"math"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/metaetcd/metaetcd"
	"github.com/metaetcd/metaetcd/internal/testutil/seed"
	"github.com/metaetcd/metaetcd/internal/testutil/tier"
	"github.com/metaetcd/metaetcd/metaetcdtest"
	"github.com/metaetcd/metaetcd/tests/internal/scenario"
	"github.com/metaetcd/metaetcd/tests/internal/workload"
)

// interruption is a move whose mover has stopped at one of its steps.
type interruption struct {
	*fixture
	from, to []*metaetcdtest.Node
	mover    *mover
	result   chan error // of the mover's call
}

// continueElsewhere asks another process for the same move.
func (i *interruption) continueElsewhere() error {
	return i.reshard(i.Processes[seed.N(i.T, len(i.Processes))].Meta.Reshard, i.layout(i.to...))
}

// wakeAndWait lets the mover go on. Its call must succeed, or fail with one of
// the given errors.
func (i *interruption) wakeAndWait(accepted ...error) {
	i.mover.Thaw()
	if err := <-i.result; !slices.ContainsFunc(accepted, func(e error) bool { return errors.Is(err, e) }) {
		require.NoError(i.T, err)
	}
}

// fault happens while the mover has stopped. It returns the members that are
// active afterwards.
type fault struct {
	name   string
	inject func(i *interruption) []*metaetcdtest.Node
}

var faults = []fault{
	{"mover killed", func(i *interruption) []*metaetcdtest.Node {
		require.NoError(i.T, i.mover.Meta.Close())
		require.Error(i.T, <-i.result)
		i.mover.expire()
		require.NoError(i.T, i.continueElsewhere())
		i.mover.Thaw()
		return i.to
	}},
	{"mover frozen", func(i *interruption) []*metaetcdtest.Node {
		i.moreWrites()
		i.wakeAndWait()
		return i.to
	}},
	{"mover frozen while another finishes", func(i *interruption) []*metaetcdtest.Node {
		i.mover.expire()
		require.NoError(i.T, i.continueElsewhere())
		i.moreWrites()
		i.wakeAndWait(metaetcd.ErrMoveTakenOver)
		return i.to
	}},
	{"two movers", func(i *interruption) []*metaetcdtest.Node {
		to, second := i.layout(i.to...), make(chan error, 1)
		go func() { second <- i.reshard(i.Processes[0].Meta.Reshard, to) }()
		i.moreWrites()
		i.wakeAndWait(metaetcd.ErrMoveTakenOver)
		if err := <-second; !errors.Is(err, metaetcd.ErrMoveTakenOver) {
			require.NoError(i.T, err)
		}
		return i.to
	}},
	{"member restarted", func(i *interruption) []*metaetcdtest.Node {
		member := []*metaetcdtest.Node{i.from[0], i.to[0], i.to[1]}[seed.N(i.T, 3)]
		stopped := time.Now()
		member.Stop()
		i.mover.Thaw()
		member.Start()
		require.NoError(i.T, <-i.result)
		i.moreWrites()
		i.Run.Outage(workload.Span{Begin: stopped, End: time.Now()})
		return i.to
	}},
	{"aborted", func(i *interruption) []*metaetcdtest.Node {
		err := i.persist(i.Context(), i.Processes[0].Meta.AbortReshard)
		if errors.Is(err, metaetcd.ErrNoMove) || errors.Is(err, metaetcd.ErrMoveSwitched) {
			i.wakeAndWait()
			return i.to
		}
		require.NoError(i.T, err)
		require.Empty(i.T, i.keys(i.to[1].DirectClient(i.T), ""))
		i.mover.Thaw()
		require.ErrorIs(i.T, <-i.result, metaetcd.ErrMoveAborted)
		return i.from
	}},
	{"coordinator wiped", func(i *interruption) []*metaetcdtest.Node {
		i.Run.TimersRestart()
		i.Cluster.Coordinator.Stop()
		i.Cluster.Coordinator.Wipe()
		i.Cluster.Coordinator.Start()
		i.wakeAndWait()
		return i.to
	}},
}

// move replaces the older of two members, which is the home, with a spare. If the
// mover reaches the step, the fault is injected. Otherwise move returns how many
// steps it took.
func (f *fixture) move(at fault, step int) (steps int) {
	f.T.Helper()
	i := &interruption{fixture: f, from: f.inState(metaetcd.MemberActive), result: make(chan error, 1)}
	spare := f.Cluster.Nodes()[len(f.Cluster.Nodes())-1] // An aborted move has left it unused.
	if spare == i.from[1] {
		spare = f.Cluster.Spare()
	}
	i.to, i.mover = []*metaetcdtest.Node{i.from[1], spare}, f.newMover(i.from)
	defer func() { _ = i.mover.Close() }()
	to, want := i.mover.layout(i.to...), i.to
	trap := i.mover.At(scenario.Before(isStep), step, scenario.FreezeWithStreams)
	go func() { i.result <- f.reshard(i.mover.Meta.Reshard, to) }()
	select {
	case <-trap.Done():
		f.T.Logf("%s at step %d", at.name, step)
		want = at.inject(i)
	case err := <-i.result:
		trap.Remove()
		i.mover.Thaw() // A request in the background may just have reached the trap.
		steps = trap.Matched()
		f.T.Logf("a move of %d steps without a fault", steps)
		require.NoError(f.T, err)
	}
	f.moreWrites()
	require.Equal(f.T, want, f.inState(metaetcd.MemberActive))
	f.requireNoStrays(dataPrefix)
	return steps
}

// underLoad runs moves on a new meta cluster, and checks its load.
func underLoad(t *testing.T, moves func(f *fixture)) {
	f := newFixture(t, 2, 0)
	data := f.fill(30, 10<<10)
	f.startLoad(30)
	moves(f)
	f.checkLoad()
	listPages(f.Context(), t, f.Processes[0].Meta, data, func() {})
}

// Three faults strike early, midway and late. The load changes the number of
// steps, so if a move ends before the chosen one, the next tries an earlier step.
func TestFaultsAtSomeSteps(t *testing.T) {
	tier.Set(t, tier.CI)
	underLoad(t, func(f *fixture) {
		steps := map[string]int{"coordinator wiped": 9, "mover killed": 14, "two movers": 52}
		for _, at := range faults {
			for step := steps[at.name]; step > 0 && f.move(at, step) != 0; {
				step /= 2
			}
		}
	})
}

// Each step meets one fault, and the seed chooses which. All pairs would take more than an
// hour here; the mover's own tests run them on etcds in memory. Each subtest has one step
// for each fault. The last is the first one in which no move gets that far.
//
// The mover also copies the load's writes and ends its leases, so a move takes several
// times as many steps on a slow machine. The faults are then spread over the whole move.
func TestFaultsAtEveryStep(t *testing.T) {
	tier.Set(t, tier.Long)
	const usualSteps, maxSteps = 80, 500
	var stride int
	t.Run("no fault", func(t *testing.T) {
		underLoad(t, func(f *fixture) { stride = f.move(fault{}, math.MaxInt) / usualSteps })
	})
	stride = max(stride, 1)
	for first, more := 1, true; more && !t.Failed() && first < stride*maxSteps; first += stride * len(faults) {
		t.Run(fmt.Sprint(first), func(t *testing.T) {
			more = false
			underLoad(t, func(f *fixture) {
				for i, chosen := range seed.Rand(t).Perm(len(faults)) {
					more = f.move(faults[chosen], first+stride*i) == 0 || more
				}
			})
		})
	}
}
