package compact_test

import (
	"bytes"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/protobuf/proto"

	"github.com/metaetcd/metaetcd/internal/cluster/damage"
	"github.com/metaetcd/metaetcd/internal/cluster/directory"
	"github.com/metaetcd/metaetcd/internal/compact"
	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/testutil/fakemeta"
)

// directTest is a spaceTest with a command's connections to the members.
type directTest struct {
	*spaceTest
	conns    []*directory.Conn
	topology format.TopologyRecord
}

func runDirect(t *testing.T, test func(*testing.T, *directTest)) {
	synctest.Test(t, func(t *testing.T) {
		s := &directTest{spaceTest: newSpaceTest(t)}
		cfg := directory.Config{Members: s.writer.MemberClients()}
		cfg.Coordinator = cfg.Members[0].Client // it gets no request
		dir := directory.New(cfg)
		t.Cleanup(dir.Close)
		s.conns = dir.Configured()
		var err error
		s.topology, err = s.conns[0].Topology(s.ctx)
		require.NoError(t, err)
		test(t, s)
	})
}

func (s *directTest) compactDirectly() *compact.Direct {
	d, err := compact.PlanDirect(s.ctx, s.topology, nil, s.conns, time.Second)
	require.NoError(s.t, err)
	s.t.Cleanup(d.Close)
	require.NoError(s.t, d.Run(s.ctx))
	synctest.Wait()
	return d
}

// readAt returns the error of a read at one of a member's own revisions.
func (s *directTest) readAt(member int, rev int64) error {
	_, err := s.conns[member].Client.Get(s.ctx, "k", clientv3.WithRev(rev))
	return err
}

// lastWrite returns the member revision of the last write to a member's key.
func (s *directTest) lastWrite(member int) int64 {
	resp, err := s.conns[member].Client.Get(s.ctx, s.Key(member, 0))
	require.NoError(s.t, err)
	return resp.Kvs[0].ModRevision
}

func TestDirectNeedsNoSpace(t *testing.T) {
	for name, full := range map[string][]int{"none": nil, "home": {0}, "all": {0, 1, 2}} {
		t.Run(name, func(t *testing.T) {
			runDirect(t, func(t *testing.T, s *directTest) {
				for _, i := range full {
					s.Members[i].SetFull(true)
				}
				d := s.compactDirectly()
				require.Empty(t, d.LeftOut)
				require.Equal(t, s.last, d.Revision)
				require.ErrorIs(t, s.readAt(0, s.lastWrite(0)-1), rpctypes.ErrCompacted)
				require.ErrorIs(t, s.readAt(2, s.lastWrite(2)-1), rpctypes.ErrCompacted, "what the last write has replaced is freed")
				_, err := s.values(s.other, s.first)
				require.ErrorIs(t, err, rpctypes.ErrGRPCCompacted, "even if nothing has recorded the compaction")

				for _, i := range full {
					s.Members[i].SetFull(false)
				}
				require.NoError(t, d.Record(s.ctx))
				synctest.Wait()
				s.requireCompactedAt(s.other, s.last, "v3", "v3", "v3")
				s.requireCompactedAt(s.Open(), s.last, "v3", "v3", "v3")
			})
		})
	}
}

// A write is held up on its way to a member, and arrives after a compaction above its stamp.
func TestDirectLosesNoLateWrite(t *testing.T) {
	runDirect(t, func(t *testing.T, s *directTest) {
		gate := &fakemeta.Gate{}
		slow := s.OpenWithGate(gate)
		thaw := gate.Freeze(func(req proto.Message) bool {
			encoded, _ := proto.Marshal(req)
			return bytes.Contains(encoded, []byte("belated"))
		})
		var late int64
		done := make(chan error)
		go func() {
			var err error
			late, err = s.put(slow, 0, "belated")
			done <- err
		}()
		synctest.Wait()
		_, err := s.put(s.writer, 1, "prompt")
		require.NoError(t, err)

		d := s.compactDirectly()
		thaw()
		require.NoError(t, <-done)
		require.Less(t, late, d.Revision)
		s.requireCompactedAt(s.other, d.Revision, "belated", "prompt", "v3")
		s.requireCompactedAt(s.Open(), d.Revision, "belated", "prompt", "v3")
	})
}

func TestDirectLeavesOutDamageThatNoProcessHasSeen(t *testing.T) {
	runDirect(t, func(t *testing.T, s *directTest) {
		s.writer.Process.Close()
		s.other.Process.Close()
		before := s.lastWrite(1)
		_, err := s.conns[1].Client.Delete(s.ctx, s.Key(1, 0))
		require.NoError(t, err)

		d := s.compactDirectly()
		require.Len(t, d.LeftOut, 1)
		require.ErrorAs(t, d.LeftOut[fakemeta.Name(1)], new(*damage.Error))
		require.NoError(t, s.readAt(1, before), "a repair needs the key")
		require.ErrorIs(t, s.readAt(0, s.lastWrite(0)-1), rpctypes.ErrCompacted)
	})
}

// The members begin a new period, in which nothing is written.
func TestDirectKeepsTheEndOfAPeriod(t *testing.T) {
	runDirect(t, func(t *testing.T, s *directTest) {
		s.writer.Process.Close()
		s.other.Process.Close()
		boundary := format.Boundary{Last: s.last, Revisions: map[string]int64{}}
		endpoints := map[string][]string{}
		for i, conn := range s.conns {
			boundary.Revisions[conn.Name] = s.lastWrite(i)
			endpoints[conn.Name] = conn.Endpoints()
		}
		next := s.topology.AfterSuccession(101, []string{"http://clock"}, endpoints, boundary)
		for _, conn := range s.conns {
			next.Member = conn.Name
			_, err := conn.Client.Put(s.ctx, format.KeyTopology, string(next.Encode()))
			require.NoError(t, err)
		}
		_, err := compact.PlanDirect(s.ctx, s.topology, nil, s.conns, time.Second)
		require.ErrorIs(t, err, compact.ErrTopologyChanged)

		s.topology = next
		require.Empty(t, s.compactDirectly().LeftOut)
		require.NoError(t, s.readAt(0, s.lastWrite(0)))
		require.ErrorIs(t, s.readAt(0, s.lastWrite(0)-1), rpctypes.ErrCompacted)
	})
}
