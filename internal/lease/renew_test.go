package lease

import (
	"cmp"
	"context"
	"errors"
	"maps"
	"math"
	"slices"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"go.uber.org/zap"
	"google.golang.org/grpc"

	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// fakeCoordinator serves keep-alives on streams that can break.
type fakeCoordinator struct {
	pb.LeaseClient
	mu         sync.Mutex
	streams    []*fakeStream
	responding bool                   // respond to each request immediately
	blocked    map[int64]bool         // These timers block their streams.
	missing    func(timer int64) bool // may be nil
}

func (c *fakeCoordinator) LeaseKeepAlive(ctx context.Context, _ ...grpc.CallOption) (pb.Lease_LeaseKeepAliveClient, error) {
	s := &fakeStream{c: c, ctx: ctx, out: make(chan *pb.LeaseKeepAliveResponse, 100), broken: make(chan struct{})}
	c.mu.Lock()
	defer c.mu.Unlock()
	c.streams = append(c.streams, s)
	return s, nil
}

func (c *fakeCoordinator) count() int {
	c.mu.Lock()
	defer c.mu.Unlock()
	return len(c.streams)
}

func (c *fakeCoordinator) setResponding(is bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.responding = is
}

// since returns the streams that were opened after s.
func (c *fakeCoordinator) since(s *fakeStream) []*fakeStream {
	c.mu.Lock()
	defer c.mu.Unlock()
	return slices.Clone(c.streams[1+slices.Index(c.streams, s):])
}

// requested returns the number of keep-alives for each timer.
func (c *fakeCoordinator) requested() map[int64]int {
	c.mu.Lock()
	defer c.mu.Unlock()
	asked := map[int64]int{}
	for _, s := range c.streams {
		for _, g := range s.requested {
			asked[g]++
		}
	}
	return asked
}

// last returns the newest stream and the IDs requested on it.
func (c *fakeCoordinator) last() (*fakeStream, []int64) {
	c.mu.Lock()
	defer c.mu.Unlock()
	s := c.streams[len(c.streams)-1]
	return s, slices.Clone(s.requested)
}

type fakeStream struct {
	grpc.ClientStream
	c         *fakeCoordinator
	ctx       context.Context
	requested []int64
	stuck     bool
	out       chan *pb.LeaseKeepAliveResponse
	broken    chan struct{}
	reason    error // why it breaks; may be nil
}

func (s *fakeStream) Send(r *pb.LeaseKeepAliveRequest) error {
	s.c.mu.Lock()
	defer s.c.mu.Unlock()
	s.requested = append(s.requested, r.ID)
	s.stuck = s.stuck || s.c.blocked[r.ID]
	if s.c.responding && !s.stuck {
		resp := &pb.LeaseKeepAliveResponse{ID: r.ID, TTL: r.ID}
		if s.c.missing != nil && s.c.missing(r.ID) {
			resp.TTL = 0
		}
		s.out <- resp
	}
	return nil
}

func (s *fakeStream) Recv() (*pb.LeaseKeepAliveResponse, error) {
	select {
	case r := <-s.out:
		return r, nil
	case <-s.broken:
		return nil, cmp.Or(s.reason, errors.New("broken"))
	case <-s.ctx.Done():
		return nil, s.ctx.Err()
	}
}

func (s *fakeStream) CloseSend() error { return nil }

// openRenewer returns a renewer that knows the given timers to be running.
func openRenewer(t *testing.T, running ...int64) (*renewer, *fakeCoordinator) {
	c := &fakeCoordinator{blocked: map[int64]bool{}}
	stopper := syncutil.NewStopper(context.Background())
	rn := newRenewer(stopper, Config{Lease: c, Logger: zap.NewNop()}, &syncutil.Outage{})
	for _, g := range running {
		rn.started(g, time.Now(), 3600)
	}
	t.Cleanup(func() {
		stopper.Stop(nil)
		stopper.Wait()
	})
	return rn, c
}

// block blocks or unblocks the responses for timers. etcd blocks them for
// timers that have expired but are not revoked yet.
func (c *fakeCoordinator) block(is bool, gs ...int64) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, g := range gs {
		c.blocked[g] = is
	}
}

// tally counts the responses to renewals, by timer.
type tally struct {
	mu      sync.Mutex
	results map[int64]int
}

func (y *tally) renew(rn *renewer, gs ...int64) {
	for _, g := range gs {
		rn.add(context.Background(), g, func(int64, error) {
			y.mu.Lock()
			defer y.mu.Unlock()
			y.results[g]++
		})
	}
}

func (y *tally) all() map[int64]int {
	y.mu.Lock()
	defer y.mu.Unlock()
	return maps.Clone(y.results)
}

// Callers share a renewal that is not sent yet. Later callers share the next
// one, which is sent after the response. When a stream breaks, pending renewals
// are resent with the new ones: the first on a dedicated stream, the others in
// order. Each caller gets one response.
func TestRenewals(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		rn, c := openRenewer(t, 1, 2, 3)
		y := &tally{results: map[int64]int{}}
		ask := func(g int64) {
			y.renew(rn, g)
			synctest.Wait()
		}
		ask(1)
		ask(1)
		ask(1)
		first, asked := c.last()
		require.Equal(t, []int64{1}, asked, "later callers must wait for the next renewal")
		first.out <- &pb.LeaseKeepAliveResponse{ID: 1, TTL: 1}
		synctest.Wait()
		_, asked = c.last()
		require.Equal(t, []int64{1, 1}, asked)
		require.Equal(t, map[int64]int{1: 1}, y.all(), "later callers must not share the first response")
		ask(2)
		ask(2)
		close(first.broken)
		y.renew(rn, 3, 3)
		time.Sleep(time.Second)
		c.setResponding(true)
		again := c.since(first)
		require.Len(t, again, 2)
		slices.SortFunc(again, func(a, b *fakeStream) int { return len(b.requested) - len(a.requested) })
		require.Equal(t, []int64{2, 3}, again[0].requested)
		require.Equal(t, []int64{1}, again[1].requested, "the first timer may have blocked the others")
		for _, s := range again {
			for _, id := range s.requested {
				s.out <- &pb.LeaseKeepAliveResponse{ID: id, TTL: id}
			}
		}
		synctest.Wait()
		require.Equal(t, map[int64]int{1: 3, 2: 2, 3: 2}, y.all())
	})
}

// A client with a password gets a new token with the next stream, so callers
// see no error.
func TestExpiredTokenIsRefreshed(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		rn, c := openRenewer(t, 1, 2)
		results := make(chan error, 2)
		for g := range int64(2) {
			rn.add(t.Context(), 1+g, func(_ int64, err error) { results <- err })
		}
		synctest.Wait()
		s, _ := c.last()
		s.reason = rpctypes.ErrGRPCInvalidAuthToken
		c.setResponding(true)
		close(s.broken)
		for range 2 {
			require.NoError(t, <-results)
		}
	})
}

// Clients keep renewing while the coordinator is silent. Each timer is
// requested once per stream. After recovery, each timer is renewed once for all
// its callers, however many streams have broken.
func TestRenewalsDuringOutage(t *testing.T) {
	for name, ttl := range map[string]int64{"on the shared stream": 3600, "on dedicated streams": 0} {
		t.Run(name, func(t *testing.T) { synctest.Test(t, func(t *testing.T) { testRenewalsDuringOutage(t, ttl) }) })
	}
}

func testRenewalsDuringOutage(t *testing.T, ttl int64) {
	rn, c := openRenewer(t)
	y := &tally{results: map[int64]int{}}
	want := map[int64]int{}
	const each = 50
	var all []int64
	for g := int64(1); g <= 100; g++ {
		all, want[g] = append(all, g), each
		rn.started(g, time.Now(), ttl)
	}
	for range each { // as clientv3 does
		y.renew(rn, all...)
		time.Sleep(500 * time.Millisecond)
	}
	require.Empty(t, y.all())
	c.setResponding(true)
	before := c.requested()
	time.Sleep(2 * renewTimeout)
	require.Equal(t, want, y.all())
	for g, n := range c.requested() {
		require.Equal(t, before[g]+1, n, "timer %d, after the outage", g)
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, s := range c.streams {
		require.Len(t, s.requested, len(slices.Compact(slices.Sorted(slices.Values(s.requested)))), "a timer must be requested once per stream")
	}
}

// A silent stream is replaced, but only if a request is pending.
func TestSilentStream(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		rn, c := openRenewer(t, 5, 6)
		c.setResponding(true)
		ttl, err := rn.renewAndWait(t.Context(), 5)
		require.NoError(t, err)
		require.EqualValues(t, 5, ttl)
		time.Sleep(10 * renewTimeout)
		require.Equal(t, 1, c.count())
		c.setResponding(false)
		reply := make(chan int64, 1)
		rn.add(t.Context(), 6, func(ttl int64, _ error) { reply <- ttl })
		time.Sleep(renewTimeout / 2)
		require.Equal(t, 1, c.count())
		c.setResponding(true)
		time.Sleep(renewTimeout)
		require.Equal(t, 3, c.count(), "want a new shared stream and a dedicated one")
		require.EqualValues(t, 6, <-reply)
	})
}

// etcd responds in order, and responds for an expired timer only after revoking
// it. Running timers must be renewed meanwhile, however many have expired. Each
// expired timer has one request in flight at a time, and its callers get a
// response eventually.
func TestExpiredTimersDoNotBlockRenewals(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		rn, c := openRenewer(t, 1, 2, 3)
		y := &tally{results: map[int64]int{}}
		c.setResponding(true)
		want := map[int64]int{1: 1, 2: 1, 3: 1}
		var out []int64
		for g := int64(100); g < 100+2*maxDedicatedStreams; g++ {
			out = append(out, g)
			want[g] = 1
		}
		c.block(true, out...)
		for range 2 {
			y.renew(rn, out[0])
			synctest.Wait()
			require.Equal(t, 2, c.count(), "a request is already in flight")
		}
		want[out[0]] = 3
		y.renew(rn, out...)
		y.renew(rn, 1, 2, 3)
		synctest.Wait()
		require.Equal(t, map[int64]int{1: 1, 2: 1, 3: 1}, y.all())
		require.Equal(t, 1+maxDedicatedStreams, c.count())
		time.Sleep(2 * renewTimeout)
		c.block(false, out...)
		time.Sleep(2 * renewTimeout)
		require.Equal(t, want, y.all())

		for g := range int64(3) {
			rn.started(g, time.Now(), 3600)
		}
		c.block(true, 1)
		y.renew(rn, 1, 2)
		time.Sleep(renewTimeout + time.Second)
		want[2]++
		require.Equal(t, want, y.all(), "timer 1 was running, but has been revoked")
	})
}

// A timer counts as running only while it certainly is.
func TestRunningTimersAreKnown(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		rn, c := openRenewer(t)
		c.setResponding(true)
		for range 3 { // The TTL is 60. The first renewal uses a dedicated stream.
			_, err := rn.renewAndWait(t.Context(), 60)
			require.NoError(t, err)
			time.Sleep(30 * time.Second)
		}
		require.Equal(t, 2, c.count())
		time.Sleep(15 * time.Second)
		_, err := rn.renewAndWait(t.Context(), 60)
		require.NoError(t, err)
		require.Equal(t, 3, c.count(), "the timer may have expired")
		rn.prune()
		require.Len(t, rn.aliveUntil, 1)
		time.Sleep(time.Minute)
		rn.prune()
		require.Empty(t, rn.aliveUntil)
		rn.started(7, time.Now(), math.MaxInt64)
		require.True(t, time.Now().Before(rn.aliveUntil[7]))
	})
}
