package reshard_test

import (
	"context"
	"errors"
	"fmt"
	"math"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/proto"

	"github.com/metaetcd/metaetcd"
	"github.com/metaetcd/metaetcd/internal/clock"
	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/testutil/etcdfake"
	"github.com/metaetcd/metaetcd/internal/testutil/seed"
	"github.com/metaetcd/metaetcd/internal/testutil/tier"
)

// interruption is a move under load whose mover has stopped at one of its writes.
// None of its requests arrives until wake is called, even those that it gives up.
type interruption struct {
	*fleet
	to     metaetcd.Layout
	other  *node // a process that writes
	mover  *node
	wake   func()
	cancel func()
	result chan error // of the mover's call
}

// interrupt returns nil if the move has fewer writes than step.
func interrupt(f *fleet, other *node, to metaetcd.Layout, step int64) *interruption {
	var left atomic.Int64
	left.Store(-1 << 62)
	reached, awake := make(chan struct{}), make(chan struct{})
	var asleep atomic.Bool
	mover := f.openVia(func(ctx context.Context, req proto.Message, do func() (proto.Message, error)) (proto.Message, error) {
		if etcdfake.Writes(req) && left.Add(-1) == 0 {
			asleep.Store(true)
			close(reached)
		}
		if asleep.Load() {
			select {
			case <-awake:
				return do()
			case <-f.t.Context().Done():
				return nil, etcdfake.ErrLost
			}
		}
		return network(f.t)(ctx, req, do)
	})
	ctx, cancel := context.WithCancel(f.bounded())
	i := &interruption{fleet: f, to: to, other: other, mover: mover, cancel: cancel, result: make(chan error, 1)}
	i.wake = func() {
		asleep.Store(false)
		close(awake)
	}
	left.Store(step)
	go func() { i.result <- mover.Reshard(ctx, mover.connect(to), metaetcd.Rebalance{}) }()
	select {
	case <-reached:
		return i
	case err := <-i.result:
		left.Store(-1)
		require.NoError(f.t, err)
		return nil
	}
}

// kill ends the mover. Its registration stays, as that of a dead process does.
func (i *interruption) kill() {
	i.cancel()
	assert.NoError(i.t, i.mover.Close())
	i.expireRegistrations()
}

// expireRegistrations ends the leases of all registrations, which never expire on
// a fake etcd. One that is still on its way arrives first, or it would stay forever.
func (i *interruption) expireRegistrations() {
	time.Sleep(2 * maxDelay)
	for _, key := range i.coordinator.Keys() {
		if strings.HasPrefix(key, clock.Prefix+"process/") {
			i.coordinator.Expire(i.coordinator.LeaseOf(key))
		}
	}
}

// wakeAndWait lets the mover go on, and accepts the errors of a move that another
// process has dealt with.
func (i *interruption) wakeAndWait() {
	i.wake()
	if err := <-i.result; !errors.Is(err, metaetcd.ErrMoveTakenOver) && !errors.Is(err, metaetcd.ErrMoveAborted) {
		require.NoError(i.t, err)
	}
}

// scenarios are things that happen while the mover has stopped, by name. Each leaves
// the meta cluster without a move.
type scenarios map[string]func(i *interruption)

// stalls only delay the mover. A second mover may run meanwhile.
var stalls = scenarios{
	"mover frozen": func(i *interruption) {
		time.Sleep(3 * time.Second)
		i.wake()
		require.NoError(i.t, <-i.result)
	},
	"mover frozen while another finishes": func(i *interruption) {
		i.expireRegistrations()
		require.NoError(i.t, i.other.reshard(i.to))
		time.Sleep(100 * time.Millisecond)
		i.wakeAndWait()
	},
	"two movers": func(i *interruption) {
		second := make(chan error, 1)
		go func() { second <- i.other.reshard(i.to) }()
		time.Sleep(seed.N(i.t, 200*time.Millisecond))
		i.wakeAndWait()
		if err := <-second; !errors.Is(err, metaetcd.ErrMoveTakenOver) {
			require.NoError(i.t, err)
		}
		require.NoError(i.t, i.other.reshard(i.to))
	},
}

var moveFaults = scenarios{
	"mover killed": func(i *interruption) {
		i.kill()
		require.NoError(i.t, i.other.reshard(i.to))
		i.wake() // its last requests arrive only now
	},
	"coordinator wiped": func(i *interruption) {
		i.coordinator.Wipe()
		time.Sleep(seed.N(i.t, 50*time.Millisecond))
		i.wake()
		require.NoError(i.t, <-i.result)
	},
	"member restarted": func(i *interruption) {
		member := i.etcd([]string{"ash", "birch", "cedar"}[seed.N(i.t, 3)])
		member.SetDown(true)
		i.wake()
		time.Sleep(time.Second)
		member.SetDown(false)
		require.NoError(i.t, <-i.result)
	},
	"aborted": func(i *interruption) {
		i.expireRegistrations() // The abort waits for every registered process, also for the stopped mover.
		err := i.other.AbortReshard(i.bounded())
		if !errors.Is(err, metaetcd.ErrMoveSwitched) && !errors.Is(err, metaetcd.ErrNoMove) {
			require.NoError(i.t, err)
			require.Equal(i.t, map[string]metaetcd.MemberState{"ash": metaetcd.MemberActive, "birch": metaetcd.MemberActive}, i.other.states())
			i.wake()
			require.ErrorIs(i.t, <-i.result, metaetcd.ErrMoveAborted)
			return
		}
		i.wakeAndWait()
	},
}

func TestFaultAtEveryStepOfAMove(t *testing.T) {
	tier.Set(t, tier.CI)
	atEveryStep(t, moveFaults)
}

func TestStallAtEveryStepOfAMove(t *testing.T) {
	tier.Set(t, tier.CI)
	atEveryStep(t, stalls)
}

// atEveryStep moves keys from the home member, which leaves, to one that stays and
// one that joins. By default, each fault strikes at one random step; at
// night, at every step in turn.
func atEveryStep(t *testing.T, faults scenarios) {
	const usualSteps = 200 // A move takes a few more.
	for name, fault := range faults {
		first, last := int64(1), int64(math.MaxInt64)
		if !tier.AtNight() {
			first += seed.Rand(t).Int64N(usualSteps)
			last = first
		}
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			for step, more := first, true; more && step <= last && !t.Failed(); step++ {
				t.Run(fmt.Sprint(step), func(t *testing.T) {
					more = false
					synctest.Test(t, func(t *testing.T) {
						f := newFleet(t, layout("ash", "birch"))
						a, b := f.open(), f.open()
						l := f.startLoad(a, b)
						if i := interrupt(f, a, layout("birch", "cedar"), step); i != nil {
							more = true
							fault(i)
						}
						time.Sleep(50 * time.Millisecond)
						l.check()
						require.Nil(t, a.topology().Move)
						b.requireNoStrays()
					})
				})
			}
		})
	}
}

func putsKey(req proto.Message, key string) bool {
	txn, _ := req.(*pb.TxnRequest)
	return slices.ContainsFunc(txn.GetSuccess(), func(op *pb.RequestOp) bool { return string(op.GetRequestPut().GetKey()) == key })
}

// The outage begins with the move, and is longer than a member may take before one.
func TestAMoverWaitsForAMemberOnceItHasBegun(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFleet(t, layout("ash"))
		f.open() // It writes the first topology.
		var once sync.Once
		mover := f.openVia(func(_ context.Context, req proto.Message, do func() (proto.Message, error)) (proto.Message, error) {
			if putsKey(req, format.KeyTopology) {
				once.Do(func() {
					f.etcd("birch").SetDown(true)
					time.AfterFunc(20*time.Second, func() { f.etcd("birch").SetDown(false) })
				})
			}
			return do()
		})
		began := time.Now()
		require.NoError(t, mover.reshard(layout("ash", "birch")))
		require.Greater(t, time.Since(began), 20*time.Second, "there was no outage")
		require.Equal(t, map[string]metaetcd.MemberState{"ash": metaetcd.MemberActive, "birch": metaetcd.MemberActive}, mover.states())
	})
}

// The mover stops right after it has begun the move, and sees the topology again
// only after the abort.
func TestAMoverDoesNotUndoAnAbort(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFleet(t, layout("ash"))
		other := f.open()
		var once sync.Once
		var asleep atomic.Bool
		awake := make(chan struct{})
		mover := f.openVia(func(_ context.Context, req proto.Message, do func() (proto.Message, error)) (proto.Message, error) {
			if asleep.Load() {
				<-awake
			}
			if putsKey(req, format.KeyTopology) {
				defer once.Do(func() { asleep.Store(true) })
			}
			return do()
		})
		result := make(chan error, 1)
		go func() { result <- mover.reshard(layout("birch")) }()
		time.Sleep(time.Second)
		err := other.AbortReshard(f.bounded())
		close(awake)
		require.NoError(t, err)
		require.ErrorIs(t, <-result, metaetcd.ErrMoveAborted)
		require.Equal(t, map[string]metaetcd.MemberState{"ash": metaetcd.MemberActive}, other.states())
	})
}

// The first mover makes the member join after one of the second's requests to it.
func TestAMemberJoinsWhileASecondMoverChecksIt(t *testing.T) {
	for request := range int64(5) {
		synctest.Test(t, func(t *testing.T) {
			f := newFleet(t, layout("ash"))
			join, finish := make(chan struct{}), make(chan struct{})
			second, result := f.open(), make(chan error, 1)
			first := f.openVia(func(_ context.Context, req proto.Message, do func() (proto.Message, error)) (proto.Message, error) {
				if putsKey(req, format.KeyMove) {
					<-finish
				} else if putsKey(req, format.KeyTopology) && putsKey(req, format.KeyLock) {
					<-join
				}
				return do()
			})
			go func() { result <- first.AddMember(f.bounded(), first.member("birch"), metaetcd.Rebalance{}) }()
			time.Sleep(time.Second)
			var sent atomic.Int64
			birch := (&node{f: f, via: func(_ context.Context, _ proto.Message, do func() (proto.Message, error)) (proto.Message, error) {
				resp, err := do()
				if sent.Add(1) == request+1 {
					close(join)
					time.Sleep(100 * time.Millisecond)
				}
				return resp, err
			}}).member("birch")
			assert.Empty(t, f.etcd("birch").Keys())
			assert.NoError(t, second.AddMember(f.bounded(), birch, metaetcd.Rebalance{}))
			if sent.Load() <= request {
				close(join)
			}
			close(finish)
			if err := <-result; !errors.Is(err, metaetcd.ErrMoveTakenOver) {
				assert.NoError(t, err)
			}
		})
	}
}
