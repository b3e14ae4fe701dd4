package member

import (
	"context"
	"errors"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/metaetcd/metaetcd/internal/etcd/wire"
	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/syncutil"
	"github.com/metaetcd/metaetcd/internal/testutil/etcdfake"
	"github.com/metaetcd/metaetcd/internal/testutil/kvtest"
)

var write = kvtest.PutTxn("k", "")

// A stopped process sends no transaction, and returns the cause.
func TestAStoppedProcessSendsNothing(t *testing.T) {
	s, why := newSeededServer(t), errors.New("stopped")
	m := open(t, s.Client(nil), func(c *Config) { c.Stopped = func() error { return why } })
	rev := s.Revision()
	for _, send := range []func(context.Context, *pb.TxnRequest) (*pb.TxnResponse, error){m.Send, m.Txn} {
		_, err := send(t.Context(), write)
		require.Equal(t, why, err)
	}
	require.Equal(t, rev, s.Revision())
}

// Stopping the process cancels Txn but not Send, because Close waits for
// in-flight writes.
func TestSendOutlivesTheProcess(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s, hold := newSeededServer(t), make(chan struct{})
		m := open(t, s.Client(func(ctx context.Context, _ proto.Message, do func() (proto.Message, error)) (proto.Message, error) {
			select {
			case <-hold:
				return do()
			case <-ctx.Done():
				return nil, ctx.Err()
			}
		}))
		errs := make(chan error, 2)
		go func() { _, err := m.Txn(t.Context(), write); errs <- err }()
		synctest.Wait()
		m.Stopper.Stop(syncutil.ErrClosed)
		require.Equal(t, codes.Canceled, status.Code(<-errs))
		go func() { _, err := m.Send(t.Context(), write); errs <- err }()
		synctest.Wait()
		close(hold)
		require.NoError(t, <-errs)
		require.Contains(t, s.Keys(), "k")
	})
}

// OnRequest sees every request and its error, which names the member.
// OnRevision sees the revision of every response.
func TestRequestsAreReported(t *testing.T) {
	s := newSeededServer(t)
	var methods []string
	var reached int64
	m := open(t, s.Client(nil), func(c *Config) {
		c.Index = 4
		c.OnRequest = func(i int, method string, err error) {
			require.Equal(t, 4, i)
			if err != nil {
				method += " failed"
			}
			methods = append(methods, method)
		}
		c.OnRevision = func(i int, rev int64) { require.Equal(t, 4, i); reached = rev }
	})
	_, err := m.Txn(t.Context(), write)
	require.NoError(t, err)
	require.Equal(t, s.Revision(), reached)
	etcdfake.Seed(t, s, "l", nil)
	_, err = m.Revision(t.Context())
	require.NoError(t, err)
	require.Equal(t, s.Revision(), reached)
	s.SetDown(true)
	_, err = m.Send(t.Context(), write)
	var named *wire.Error
	require.ErrorAs(t, err, &named)
	require.Equal(t, "a", named.Member)
	_, err = m.ReadFence(t.Context())
	require.ErrorAs(t, err, &named)
	require.Equal(t, []string{"txn", "range", "txn failed", "range failed"}, methods)
}

// If a server lags behind a revision that the process has seen, the read is
// repeated linearizably, for one range or several.
func TestServersThatLag(t *testing.T) {
	s := newSeededServer(t)
	var serializable []bool
	future := func(r *pb.RangeRequest) error {
		serializable = append(serializable, r.Serializable)
		if r.Serializable {
			return rpctypes.ErrGRPCFutureRev
		}
		return nil
	}
	server := s.Client(nil)
	m := open(t, fakeKV{
		get: func(ctx context.Context, req *pb.RangeRequest) (*pb.RangeResponse, error) {
			if err := future(req); err != nil {
				return nil, err
			}
			return server.Range(ctx, req)
		},
		txn: func(ctx context.Context, req *pb.TxnRequest) (*pb.TxnResponse, error) {
			if err := future(req.Success[0].GetRequestRange()); err != nil {
				return nil, err
			}
			return server.Txn(ctx, req)
		},
	})
	fence := &pb.RangeRequest{Key: []byte(format.KeyFence)}
	for _, n := range []int{1, 2} {
		serializable = nil
		var reqs []*pb.RangeRequest
		for range n {
			reqs = append(reqs, proto.CloneOf(fence))
		}
		resps, err := m.RangesAt(t.Context(), reqs)
		require.NoError(t, err)
		require.Len(t, resps, n)
		require.Equal(t, format.Pair(3, 10), resps[n-1].Kvs[0].Value)
		require.Equal(t, []bool{true, false}, serializable)
	}
}

// WaitAvailable polls a suspect member until it responds, with a timeout for
// each attempt. It does not poll a healthy member.
func TestWaitAvailable(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s, asked := newSeededServer(t), new(atomic.Int32)
		m := open(t, s.Client(func(ctx context.Context, _ proto.Message, do func() (proto.Message, error)) (proto.Message, error) {
			if asked.Add(1) < 3 { // it hangs
				<-ctx.Done()
				return nil, ctx.Err()
			}
			return do()
		}))
		require.NoError(t, m.WaitAvailable(t.Context(), time.Second))
		require.Zero(t, asked.Load())
		m.MarkSuspect()
		begin := time.Now()
		require.NoError(t, m.WaitAvailable(t.Context(), time.Second))
		require.EqualValues(t, 3, asked.Load())
		require.InDelta(t, 2, time.Since(begin).Seconds(), 0.1)
		require.NoError(t, m.WaitAvailable(t.Context(), time.Second))
		require.EqualValues(t, 3, asked.Load(), "the member has recovered")

		m.MarkSuspect()
		s.SetDown(true)
		ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
		defer cancel()
		require.ErrorIs(t, m.WaitAvailable(ctx, time.Second), context.DeadlineExceeded)
	})
}

// RetryRead retries until the caller's context ends or the process stops.
func TestRetryRead(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		stopper, calls := syncutil.NewStopper(t.Context()), 0
		down := func(until int, err error) func() (int, error) {
			calls = 0
			return func() (int, error) {
				if calls++; calls < until {
					return 0, err
				}
				return calls, nil
			}
		}
		begin := time.Now()
		v, err := RetryRead(t.Context(), stopper, down(3, errDown))
		require.NoError(t, err)
		require.Equal(t, 3, v)
		require.LessOrEqual(t, time.Since(begin), 2*MaxReadRetryDelay)

		_, err = RetryRead(t.Context(), stopper, down(3, context.DeadlineExceeded))
		require.NoError(t, err, "a queued read's own timeout is retried")

		_, err = RetryRead(t.Context(), stopper, down(3, rpctypes.ErrGRPCCompacted))
		require.ErrorIs(t, err, rpctypes.ErrGRPCCompacted)
		require.Equal(t, 1, calls)

		ctx, cancel := context.WithTimeout(t.Context(), 5*MaxReadRetryDelay/2)
		defer cancel()
		_, err = RetryRead(ctx, stopper, down(1000, errDown))
		require.ErrorIs(t, err, errDown)
		require.Error(t, ctx.Err())

		begin = time.Now()
		time.AfterFunc(5*MaxReadRetryDelay/2, func() { stopper.Stop(syncutil.ErrClosed) })
		_, err = RetryRead(t.Context(), stopper, down(1000, errDown))
		require.Equal(t, errDown, err)
		require.InDelta(t, 3*MaxReadRetryDelay, time.Since(begin), float64(MaxReadRetryDelay/2))
	})
}

func TestStreamOutageIsReportedOnce(t *testing.T) {
	m := open(t, etcdfake.New(1).Client(nil))
	require.False(t, m.MarkUp())
	require.True(t, m.MarkDown())
	require.False(t, m.MarkDown())
	require.True(t, m.MarkUp())
	require.False(t, m.MarkUp())
}

// A member whose stream is down is also unavailable for transactions. A member
// that missed a single response keeps its stream.
func TestOneHealthState(t *testing.T) {
	m := open(t, etcdfake.New(1).Client(nil))
	m.MarkSuspect()
	require.False(t, m.MarkUp())
	require.True(t, m.Unavailable() && m.Up())
	require.True(t, m.MarkDown())
	m.MarkSuspect()
	require.NoError(t, m.WaitAvailable(t.Context(), time.Minute), "it responds")
	require.True(t, m.Unavailable() && !m.Up(), "only its stream ends the outage")
	require.True(t, m.MarkUp())
	require.True(t, !m.Unavailable() && m.Up())
}

func TestNotReached(t *testing.T) {
	m := open(t, etcdfake.New(1).Client(nil))
	other := errors.New("other")
	require.NoError(t, m.NotReached(7, nil))
	require.Equal(t, other, m.NotReached(7, other))
	err := m.NotReached(7, context.DeadlineExceeded)
	require.ErrorIs(t, err, context.DeadlineExceeded)
	require.ErrorContains(t, err, "member a: its stream has not reached revision 7")
}
