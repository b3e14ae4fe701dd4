package clock_test

import (
	"context"
	"fmt"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.uber.org/goleak"

	"github.com/metaetcd/metaetcd/internal/clock"
	"github.com/metaetcd/metaetcd/internal/etcd/request"
	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/testutil/etcdfake"
	"github.com/metaetcd/metaetcd/internal/testutil/kvtest"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

const (
	clusterID     = 0xc1
	coordinatorID = 0xc0
)

// clockHarness is a fake coordinator with initialized members.
type clockHarness struct {
	t           testing.TB
	coordinator *etcdfake.Server
	members     []*etcdfake.Server
}

func newClockHarness(t testing.TB, members int) *clockHarness {
	w := &clockHarness{t: t, coordinator: etcdfake.New(coordinatorID)}
	for i := range members {
		m := etcdfake.New(uint64(i + 1))
		etcdfake.SeedMember(t, m, 0, 0, 1)
		w.members = append(w.members, m)
	}
	return w
}

// config returns the configuration of one process. Its requests go through via,
// which may be nil. Hedging is off, so that a slow test machine does not
// duplicate allocations.
func (w *clockHarness) config(via etcdfake.Interceptor) clock.Config {
	cfg := clock.Config{
		Coordinator: w.coordinator.Client(via), ClusterID: clusterID, CoordinatorID: coordinatorID, SingleServer: true,
	}
	for i, m := range w.members {
		cfg.Members = append(cfg.Members, clock.Member{Name: fmt.Sprint("m", i), KV: m.Client(via)})
	}
	return cfg
}

// open starts a process, which is closed when the test ends.
func (w *clockHarness) open(via etcdfake.Interceptor) *clock.Clock {
	return w.openConfig(w.config(via))
}

func (w *clockHarness) openConfig(cfg clock.Config) *clock.Clock {
	c := clock.New(cfg)
	w.t.Cleanup(c.Close)
	require.NoError(w.t, c.Open(testContext(w.t)))
	return c
}

// testContext returns a context with a generous timeout, usually in synctest's
// fake time. Open may restart many times if requests are lost.
func testContext(t testing.TB) context.Context {
	ctx, cancel := context.WithTimeout(context.Background(), 10*time.Minute)
	t.Cleanup(cancel)
	return ctx
}

// commit imitates a write to a member: guarded by the epoch and the fence, it
// raises the clock record. It reports whether the stamp committed.
func (w *clockHarness) commit(member int, epoch, stamp int64) bool {
	return commitStamp(w.t, w.members[member].Client(nil), epoch, stamp)
}

func commitStamp(t testing.TB, kv pb.KVClient, epoch, stamp int64) bool {
	for {
		resp, err := kv.Txn(context.Background(), kvtest.Txn(kvtest.Get(format.KeyFence, ""), kvtest.Get(format.KeyClock, "")))
		require.NoError(t, err)
		fence := resp.Responses[0].GetResponseRange().Kvs[0].Value
		highest := resp.Responses[1].GetResponseRange().Kvs[0].Value
		e, f, err := format.ParsePair(fence)
		require.NoError(t, err)
		clock, err := format.ParseClock(highest)
		require.NoError(t, err)
		if e != epoch || f >= stamp {
			return false
		}
		put, err := kv.Txn(context.Background(), &pb.TxnRequest{
			Compare: []*pb.Compare{request.ValueIs([]byte(format.KeyFence), fence), request.ValueIs([]byte(format.KeyClock), highest)},
			Success: []*pb.RequestOp{{Request: &pb.RequestOp_RequestPut{RequestPut: &pb.PutRequest{
				Key: []byte(format.KeyClock), Value: format.ClockRecord{Epoch: epoch, Highest: max(clock.Highest, stamp)}.Value(),
			}}}},
		})
		require.NoError(t, err)
		if put.Succeeded {
			return true
		}
	}
}

// issued collects allocated stamps and detects duplicates.
type issued struct {
	mu     sync.Mutex
	epochs map[int64]map[int64]bool // epoch -> stamps
	twice  []string
}

func newIssued() *issued { return &issued{epochs: make(map[int64]map[int64]bool)} }

func (s *issued) add(first, k, epoch int64) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.epochs[epoch] == nil {
		s.epochs[epoch] = make(map[int64]bool)
	}
	for stamp := first; stamp < first+k; stamp++ {
		if s.epochs[epoch][stamp] {
			s.twice = append(s.twice, fmt.Sprintf("%d in epoch %d", stamp, epoch))
		}
		s.epochs[epoch][stamp] = true
	}
}
