package syncutil

import (
	"context"
	"errors"
	"runtime"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
)

var errBad = errors.New("bad")

// server doubles numbers when the test allows it, and fails on bad ones.
type server struct {
	calls   *Batcher[int, int]
	stopper *Stopper
	reply   chan struct{}
	asked   [][]int
}

func serve(t *testing.T, test func(t *testing.T, s *server)) {
	synctest.Test(t, func(t *testing.T) {
		s := &server{stopper: NewStopper(context.Background()), reply: make(chan struct{})}
		s.calls = NewBatcher(BatcherConfig[int, int]{
			Stopper: s.stopper, Timeout: time.Second, MaxInFlight: 1, MaxCalls: 3,
			SendOne: func(ctx context.Context, q int) (int, error) {
				as, err := s.ask(ctx, []int{q})
				return as[0], err
			},
			SendBatch: s.ask,
		})
		test(t, s)
		s.stopper.Stop(ErrClosed)
		s.stopper.Wait()
		s.calls.mu.Lock()
		defer s.calls.mu.Unlock()
		require.Zero(t, s.calls.inFlight)
		require.Empty(t, s.calls.queue)
	})
}

func (s *server) ask(ctx context.Context, qs []int) ([]int, error) {
	s.asked = append(s.asked, qs)
	as := make([]int, len(qs))
	select {
	case <-s.reply:
	case <-ctx.Done():
		return as, ctx.Err()
	}
	for i, q := range qs {
		if as[i] = 2 * q; q < 0 {
			return as, errBad
		}
	}
	return as, nil
}

type result struct {
	a   int
	err error
}

func (s *server) call(ctx context.Context, q int) <-chan result {
	r := make(chan result, 1)
	go func() {
		a, err := s.calls.Do(ctx, q)
		r <- result{a, err}
	}()
	synctest.Wait()
	return r
}

func (s *server) let(n int) {
	for range n {
		s.reply <- struct{}{}
		synctest.Wait()
	}
}

// Calls that arrive while a request is in flight share the next requests, in
// order, and each gets its own response.
func TestCallsShareRequests(t *testing.T) {
	serve(t, func(t *testing.T, s *server) {
		var all []<-chan result
		for q := range 6 {
			all = append(all, s.call(t.Context(), q))
		}
		s.let(3)
		for q, r := range all {
			require.Equal(t, result{a: 2 * q}, <-r)
		}
		require.Equal(t, [][]int{{0}, {1, 2, 3}, {4, 5}}, s.asked)
		r := s.call(t.Context(), 7)
		s.let(1)
		require.Equal(t, result{a: 14}, <-r)
		require.Equal(t, []int{7}, s.asked[3])
	})
}

// The queue keeps no reference to completed calls.
func TestTheQueueKeepsNothing(t *testing.T) {
	serve(t, func(t *testing.T, s *server) {
		for q := range 8 {
			s.call(t.Context(), q)
		}
		s.let(4)
		for _, c := range s.calls.queue[:cap(s.calls.queue)] {
			require.Nil(t, c)
		}
	})
}

func TestOneThatFailsFailsNoOther(t *testing.T) {
	serve(t, func(t *testing.T, s *server) {
		first, good, bad := s.call(t.Context(), 1), s.call(t.Context(), 2), s.call(t.Context(), -3)
		s.let(4)
		require.Equal(t, result{a: 2}, <-first)
		require.Equal(t, result{a: 4}, <-good)
		require.ErrorIs(t, (<-bad).err, errBad)
		require.Equal(t, [][]int{{1}, {2, -3}, {2}, {-3}}, s.asked)
	})
}

// A canceled call is dropped unless its request is already in flight.
func TestCanceledCallsAreNotSent(t *testing.T) {
	serve(t, func(t *testing.T, s *server) {
		ctx, leave := context.WithCancel(t.Context())
		first, left, stays := s.call(t.Context(), 1), s.call(ctx, 2), s.call(t.Context(), 3)
		leave()
		require.ErrorIs(t, (<-left).err, context.Canceled)
		s.let(1)
		require.Equal(t, result{a: 2}, <-first)
		ctx, leave = context.WithCancel(t.Context())
		left, another := s.call(ctx, 4), s.call(t.Context(), 5)
		s.let(1)
		require.Equal(t, result{a: 6}, <-stays)
		leave()
		require.ErrorIs(t, (<-left).err, context.Canceled)
		s.let(1)
		require.Equal(t, result{a: 10}, <-another)
		require.Equal(t, [][]int{{1}, {3}, {4, 5}}, s.asked)
	})
}

func TestStopFailsAllCalls(t *testing.T) {
	serve(t, func(t *testing.T, s *server) {
		first, waits := s.call(t.Context(), 1), s.call(t.Context(), 2)
		s.stopper.Stop(ErrClosed)
		s.let(1)
		require.Equal(t, result{a: 2}, <-first)
		require.ErrorIs(t, (<-waits).err, ErrClosed)
	})
}

// A shared request that hangs does not block later calls forever.
func TestASharedRequestIsBounded(t *testing.T) {
	serve(t, func(t *testing.T, s *server) {
		first, a, b := s.call(t.Context(), 1), s.call(t.Context(), 2), s.call(t.Context(), 3)
		s.let(1)
		<-first
		require.ErrorIs(t, (<-a).err, context.DeadlineExceeded)
		require.ErrorIs(t, (<-b).err, context.DeadlineExceeded)
	})
}

// When many calls wait, one request is in flight at a time. If it hangs, other
// requests are sent concurrently.
func TestManyWaitForOneRequest(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		stopper := NewStopper(context.Background())
		free := map[int]chan struct{}{0: make(chan struct{}), 1: make(chan struct{})}
		var asked, responded atomic.Int32
		together := func(ctx context.Context, qs []int) ([]int, error) {
			asked.Add(1)
			if wait := free[qs[0]]; wait != nil {
				<-wait
			}
			time.Sleep(time.Millisecond)
			return qs, ctx.Err()
		}
		c := NewBatcher(BatcherConfig[int, int]{
			Stopper: stopper, Timeout: time.Second, MaxInFlight: 2, MaxCalls: 64, SendBatch: together,
			SendOne: func(ctx context.Context, q int) (int, error) {
				_, err := together(ctx, []int{q})
				return q, err
			},
		})
		call := func(qs ...int) {
			for _, q := range qs {
				go func() {
					_, err := c.Do(t.Context(), q)
					require.NoError(t, err)
					responded.Add(1)
				}()
				synctest.Wait()
			}
		}
		call(0, 1, 2, 3, 4, 5)
		close(free[1])
		time.Sleep(stallAfter / 2)
		require.EqualValues(t, 2, asked.Load())
		require.EqualValues(t, 1, responded.Load())
		time.Sleep(stallAfter)
		require.EqualValues(t, 3, asked.Load())
		require.EqualValues(t, 5, responded.Load())
		for i := range 10 {
			call(10*i+10, 10*i+11, 10*i+12, 10*i+13)
			time.Sleep(3 * time.Millisecond)
			require.EqualValues(t, 5+4*(i+1), responded.Load(), "as soon as without the one that hangs")
		}
		close(free[0])
		time.Sleep(time.Second)
		require.EqualValues(t, 46, responded.Load())
		require.Zero(t, c.stalled)
		require.Zero(t, c.inFlight)
		stopper.Stop(ErrClosed)
		stopper.Wait()
	})
}

// In a burst, the first call waits for the others. A solitary call is sent
// inline by its caller.
func TestBurstsShareOneRequest(t *testing.T) {
	defer runtime.GOMAXPROCS(runtime.GOMAXPROCS(1)) // so that yielding runs all other goroutines
	synctest.Test(t, func(t *testing.T) {
		const bursts, each = 100, 8
		stopper := NewStopper(context.Background())
		defer stopper.Wait()
		defer stopper.Stop(ErrClosed)
		var requests atomic.Int32
		var direct atomic.Bool
		ask := func(ctx context.Context, qs []int) ([]int, error) {
			requests.Add(1)
			direct.Store(ctx == t.Context())
			time.Sleep(time.Millisecond)
			return qs, ctx.Err()
		}
		calls := NewBatcher(BatcherConfig[int, int]{Stopper: stopper, Timeout: time.Second, MaxInFlight: 2, MaxCalls: each, SendBatch: ask, SendOne: func(ctx context.Context, q int) (int, error) {
			_, err := ask(ctx, nil)
			return q, err
		}})
		come := func(bursts, n int) {
			for range bursts {
				var all sync.WaitGroup
				for q := range n {
					all.Go(func() {
						a, err := calls.Do(t.Context(), q)
						assert.Equal(t, result{a: q}, result{a, err})
					})
				}
				all.Wait()
				synctest.Wait()
			}
		}
		come(bursts, each)
		require.Less(t, requests.Load(), int32(bursts*3/2))
		began := time.Now()
		come(bursts, 2*each)
		require.Less(t, time.Since(began), bursts*3/2*time.Millisecond, "calls that do not fit are sent concurrently")
		come(1, 1)
		require.True(t, direct.Load())
		require.Zero(t, calls.inFlight)
	})
}

// A short queue has lowered the limit to one request. A backlog raises it again.
func TestBatcherSendsABacklogConcurrently(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const maxInFlight, maxCalls = 2, 4
		var inFlight atomic.Int64
		reply := make(chan struct{})
		defer close(reply)
		b := NewBatcher(BatcherConfig[int, int]{
			Stopper: NewStopper(context.Background()), Timeout: time.Second, MaxInFlight: maxInFlight, MaxCalls: maxCalls,
			SendBatch: func(_ context.Context, qs []int) ([]int, error) {
				inFlight.Add(1)
				defer inFlight.Add(-1)
				<-reply
				return qs, nil
			},
		})
		// step starts three full requests, lets one return, and counts those in flight.
		step := func() int64 {
			var calls []*Call[int, int]
			for i := range 3 * maxCalls {
				calls = append(calls, b.NewCall(t.Context(), i))
			}
			b.Start(calls)
			reply <- struct{}{}
			synctest.Wait()
			return inFlight.Load()
		}
		require.EqualValues(t, 1, step())
		require.EqualValues(t, maxInFlight, step())
	})
}
