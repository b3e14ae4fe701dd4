package read_test

import (
	"testing"
	"testing/synctest"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.uber.org/goleak"

	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/testutil/etcdfake"
	"github.com/metaetcd/metaetcd/internal/testutil/fakemeta"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

// world is two members and one process.
type world struct {
	fakemeta.World
	t *testing.T
}

func run(t *testing.T, test func(t *testing.T, w *world)) {
	fakemeta.Run(t, 2, func(t *testing.T, w fakemeta.World) { test(t, &world{w, t}) })
}

func get(key string) *pb.RangeRequest { return &pb.RangeRequest{Key: []byte(key)} }

// everything returns a request for all test keys, which spans all members.
func everything() *pb.RangeRequest { return &pb.RangeRequest{Key: []byte("k"), RangeEnd: []byte("l")} }

// startPut starts a put that a gate must block. The returned function waits for
// its revision.
func (w *world) startPut(key, value string) (rev func() int64) {
	done := make(chan int64, 1)
	go func() { done <- w.Put(key, value) }()
	synctest.Wait()
	require.Empty(w.t, done, "the put was not blocked")
	return func() int64 { return <-done }
}

// compact compacts a member at a revision that no process has seen yet.
func (w *world) compact(member int) {
	m := w.Cluster.Members[member]
	for range 3 {
		etcdfake.Seed(w.t, m, format.KeyFence, m.Get(format.KeyFence))
	}
	_, err := m.Client(nil).Compact(w.t.Context(), &pb.CompactionRequest{Revision: m.Revision()})
	require.NoError(w.t, err)
}

// overtake stops the feed by compacting a member past its stream's position.
func (w *world) overtake(member int) {
	w.Cluster.Members[member].SetDown(true)
	synctest.Wait()
	w.Cluster.Members[member].SetDown(false)
	w.compact(member)
}

type rangeResult struct {
	*pb.RangeResponse
	err error
}

// startRange starts a read and waits until it finishes or blocks.
func (w *world) startRange(r *pb.RangeRequest) <-chan rangeResult {
	done := make(chan rangeResult, 1)
	go func() {
		resp, err := w.Reads.Range(w.t.Context(), r)
		done <- rangeResult{resp, err}
	}()
	synctest.Wait()
	return done
}

func (a rangeResult) values(t *testing.T) (out []string) {
	t.Helper()
	require.NoError(t, a.err)
	for _, kv := range a.Kvs {
		out = append(out, string(kv.Value))
	}
	return out
}
