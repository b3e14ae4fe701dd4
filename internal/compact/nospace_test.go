package compact_test

import (
	"context"
	"fmt"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/protobuf/proto"

	"github.com/metaetcd/metaetcd/internal/engine"
	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/testutil/etcdfake"
	"github.com/metaetcd/metaetcd/internal/testutil/fakemeta"
	"github.com/metaetcd/metaetcd/internal/testutil/kvtest"
	"github.com/metaetcd/metaetcd/internal/testutil/tier"
)

// spaceTest is a cluster of three members, each with one key that was
// overwritten several times. Member 0 keeps the compacted revision.
type spaceTest struct {
	*fakemeta.Cluster
	t             *testing.T
	ctx           context.Context
	writer, other *engine.Engine
	first, last   int64 // revisions of the writes
}

func newSpaceTest(t *testing.T) *spaceTest {
	ctx, cancel := context.WithTimeout(t.Context(), 5*time.Minute)
	t.Cleanup(cancel)
	s := &spaceTest{Cluster: fakemeta.New(t, 3), t: t, ctx: ctx}
	s.writer, s.other = s.Open(), s.Open()
	for i := range 12 {
		rev, err := s.put(s.writer, i%3, fmt.Sprint("v", i/3))
		require.NoError(t, err)
		if s.last = rev; i == 0 {
			s.first = rev
		}
	}
	return s
}

func (s *spaceTest) put(e *engine.Engine, member int, value string) (int64, error) {
	resp, err := e.Writes.Put(s.ctx, &pb.PutRequest{Key: []byte(s.Key(member, 0)), Value: []byte(value)})
	return resp.GetHeader().GetRevision(), err
}

func (s *spaceTest) compact(e *engine.Engine, rev int64) error {
	_, err := e.Compact(s.ctx, &pb.CompactionRequest{Revision: rev})
	return err
}

// values lists all keys at a revision.
func (s *spaceTest) values(e *engine.Engine, rev int64) (values []string, err error) {
	resp, err := e.Reads.Range(s.ctx, &pb.RangeRequest{Key: []byte("k"), RangeEnd: []byte("l"), Revision: rev})
	for _, kv := range resp.GetKvs() {
		values = append(values, string(kv.Value))
	}
	return values, err
}

// requireCompactedAt checks what a process reads at and below rev.
func (s *spaceTest) requireCompactedAt(e *engine.Engine, rev int64, want ...string) {
	s.t.Helper()
	values, err := s.values(e, rev)
	require.NoError(s.t, err)
	require.ElementsMatch(s.t, want, values)
	_, err = s.values(e, rev-1)
	require.ErrorIs(s.t, err, rpctypes.ErrGRPCCompacted)
	require.ErrorIs(s.t, s.compact(e, rev), rpctypes.ErrGRPCCompacted)
}

// Compact frees the history of every member, whichever clusters are full, and
// also from a process that was opened while they were.
func TestCompactNeedsNoSpace(t *testing.T) {
	tier.Set(t, tier.CI)
	for name, full := range map[string][]int{
		"home": {0}, "another member": {1}, "home and next": {0, 1}, "all members": {0, 1, 2},
		"coordinator": {3}, "home and coordinator": {0, 3}, "everything": {0, 1, 2, 3},
	} {
		for _, process := range []string{"running", "starting"} {
			t.Run(name+"/"+process, func(t *testing.T) {
				synctest.Test(t, func(t *testing.T) { testCompactWhileFull(newSpaceTest(t), full, process == "starting") })
			})
		}
	}
}

// testCompactWhileFull treats index 3 in full as the coordinator.
func testCompactWhileFull(s *spaceTest, full []int, starting bool) {
	t, clusters := s.t, append(s.Members[:3:3], s.Coordinator)
	rejecting := map[int]bool{}
	for _, i := range full {
		clusters[i].SetFull(true)
		rejecting[i] = true
	}
	want := []string{"v3", "v3", "v3"}
	for i := 0; i < 3 && !rejecting[3]; i++ { // rejected writes leave gaps
		rev, err := s.put(s.writer, i, "v4")
		if rejecting[i] {
			require.ErrorIs(t, err, rpctypes.ErrGRPCNoSpace)
			continue
		}
		require.NoError(t, err)
		s.last, want[i] = rev, "v4"
	}
	e := s.writer
	if starting {
		e = s.Open()
	}
	require.ErrorIs(t, s.compact(e, s.last+1000), rpctypes.ErrGRPCFutureRev)
	require.NoError(t, s.compact(e, s.last))
	require.ErrorIs(t, s.compact(e, s.last), rpctypes.ErrGRPCCompacted)
	for i, m := range s.Members {
		_, err := m.Client(nil).Range(s.ctx, &pb.RangeRequest{Key: []byte(s.Key(i, 0)), Revision: m.Compacted() - 1})
		require.ErrorIs(t, err, rpctypes.ErrGRPCCompacted)
		resp, err := m.Client(nil).Range(s.ctx, &pb.RangeRequest{Key: []byte(s.Key(i, 0)), Revision: m.Compacted()})
		require.NoError(t, err)
		require.GreaterOrEqual(t, resp.Kvs[0].Version, int64(3), "member %d has dropped the old versions", i)
	}
	require.Equal(t, rejecting[3], s.Coordinator.Compacted() > 0, "only a full coordinator is compacted")

	time.Sleep(time.Second)
	late := s.Open()
	_, err := s.other.Reads.Range(s.ctx, &pb.RangeRequest{Key: []byte(s.Key(0, 0)), Revision: s.first, Serializable: true})
	require.ErrorIs(t, err, rpctypes.ErrGRPCCompacted)
	if !rejecting[0] || !rejecting[1] || !rejecting[2] {
		require.Equal(t, s.last, s.other.Feeds.Compacted.Load(), "a running process has learned of it")
		require.Equal(t, s.last, late.Feeds.Compacted.Load(), "a starting process has learned of it")
	}

	for _, c := range clusters {
		c.SetFull(false)
	}
	time.Sleep(10 * time.Second)
	require.Equal(t, format.Number(s.last), s.Members[0].Get(format.KeyCompacted), "older releases read only this record")
	for _, p := range []*engine.Engine{e, s.writer, s.other, late, s.Open()} {
		s.requireCompactedAt(p, s.last, want...)
		rev, err := s.put(p, 0, "again")
		require.NoError(t, err)
		require.Greater(t, rev, s.last)
	}
}

// The clock has allocated revisions that no member has recorded. A rebuilt clock
// allocates them again, so they must not count as compacted.
func TestCompactWhileFullStopsAtRecordedRevisions(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := newSpaceTest(t)
		for _, m := range s.Members {
			m.SetFull(true)
		}
		for i := range s.Members {
			_, err := s.put(s.writer, i, "rejected")
			require.ErrorIs(t, err, rpctypes.ErrGRPCNoSpace)
		}
		require.ErrorIs(t, s.compact(s.other, s.last+1), rpctypes.ErrGRPCFutureRev)
		require.NoError(t, s.compact(s.other, s.last))
		require.Equal(t, s.last, s.other.Feeds.Compacted.Load())
	})
}

// A transaction is decided, and a full member rejects its part. Compacting past
// it loses nothing, even if all processes that knew of it are gone.
func TestCompactPastAnUnfinishedTransaction(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := newSpaceTest(t)
		s.Gates[0].Set(func(_ context.Context, req proto.Message, do func() (proto.Message, error)) (proto.Message, error) {
			resp, err := do()
			for _, key := range s.Members[0].Keys() {
				if etcdfake.Writes(req) && format.KindOf([]byte(key)) == format.KindTxn {
					s.Members[1].SetFull(true)
				}
			}
			return resp, err
		})
		_, err := s.writer.Writes.Do(s.ctx, kvtest.Txn(kvtest.Put(s.Key(0, 0), "txn"), kvtest.Put(s.Key(1, 0), "txn")))
		require.NoError(t, err)
		s.Gates[0].Set(nil)
		last, err := s.put(s.writer, 2, "later")
		require.NoError(t, err)
		require.Less(t, s.writer.Feeds.Closed(), last-1, "the part is missing")
		s.writer.Process.Close()
		s.other.Process.Close()

		e := s.Open()
		require.NoError(t, s.compact(e, last))
		e.Process.Close()
		s.Members[1].SetFull(false)
		s.requireCompactedAt(s.Open(), last, "txn", "txn", "later")
	})
}
