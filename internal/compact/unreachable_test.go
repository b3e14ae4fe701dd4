package compact_test

import (
	"cmp"
	"context"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/protobuf/proto"

	"github.com/metaetcd/metaetcd/internal/engine"
	"github.com/metaetcd/metaetcd/internal/etcd/wire"
	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/lease"
	"github.com/metaetcd/metaetcd/internal/syncutil"
	"github.com/metaetcd/metaetcd/internal/testutil/etcdfake"
	"github.com/metaetcd/metaetcd/internal/testutil/fakemeta"
	"github.com/metaetcd/metaetcd/internal/testutil/tier"
)

// catchUpBound is how soon after its return a member must be compacted.
const catchUpBound = 50 * time.Second

// failUnderAWrite takes a member down just as a write reaches it, so that the closed
// revision stands still. It then writes to the other members.
func (s *spaceTest) failUnderAWrite(member int) {
	s.Gates[member].Set(func(_ context.Context, req proto.Message, do func() (proto.Message, error)) (proto.Message, error) {
		if etcdfake.Writes(req) {
			s.Gates[member].Set(nil)
			s.Members[member].SetDown(true)
		}
		return do()
	})
	go func() { _, _ = s.put(s.writer, member, "in doubt") }()
	time.Sleep(time.Second)
	s.writeExcept(member)
	require.Less(s.t, s.writer.Feeds.Closed(), s.last)
}

// writeExcept overwrites the key of each other member twice.
func (s *spaceTest) writeExcept(member int) {
	for i := range 6 {
		if i%3 != member {
			rev, err := s.put(s.writer, i%3, "later")
			require.NoError(s.t, err)
			s.last = rev
		}
	}
}

// compacted reports which members have been compacted.
func (s *spaceTest) compacted() (members []bool) {
	for _, m := range s.Members {
		members = append(members, m.Compacted() > 0)
	}
	return members
}

// start calls Compact in the background.
func (s *spaceTest) start(e *engine.Engine, req *pb.CompactionRequest) <-chan error {
	result := make(chan error, 1)
	go func() {
		_, err := e.Compact(s.ctx, req)
		result <- err
	}()
	return result
}

func TestCompactLeavesOutAMemberThatIsDown(t *testing.T) {
	tier.Set(t, tier.CI)
	for name, down := range map[string]int{"home": 0, "another member": 2} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				s := newSpaceTest(t)
				s.failUnderAWrite(down)
				began := time.Now()
				require.NoError(t, s.compact(s.other, s.last))
				require.Less(t, time.Since(began), wire.NoLeaderAfter+time.Second)
				require.Equal(t, []bool{down != 0, true, down != 2}, s.compacted())
				synctest.Wait()
				require.Equal(t, s.last, s.writer.Feeds.Compacted.Load())
				require.ErrorIs(t, s.compact(s.writer, s.last), rpctypes.ErrGRPCCompacted)

				s.other.Process.Close() // The caller is not needed for the rest.
				s.Members[down].SetDown(false)
				time.Sleep(10 * time.Second)
				require.LessOrEqual(t, s.Members[down].Compacted(), int64(0), "all streams get time to resume")
				time.Sleep(catchUpBound - 10*time.Second)
				require.Positive(t, s.Members[down].Compacted())
				require.Equal(t, format.Number(s.last), s.Members[0].Get(format.KeyCompacted))
				s.requireCompactedAt(s.Open(), s.last, "v3", "later", "later")
			})
		})
	}
}

// The member's watch stream lives, so it never counts as down. Like etcd, it gives up on each
// request after a while.
func TestCompactLeavesOutAMemberWhoseDisksHaveStalled(t *testing.T) {
	tier.Set(t, tier.CI)
	synctest.Test(t, func(t *testing.T) {
		s := newSpaceTest(t)
		s.Gates[0].Set(func(ctx context.Context, req proto.Message, do func() (proto.Message, error)) (proto.Message, error) {
			if read, isRange := req.(*pb.RangeRequest); isRange && read.Serializable {
				return do()
			}
			return nil, cmp.Or(syncutil.Pause(ctx, wire.CommitTimeout), rpctypes.ErrGRPCTimeout)
		})
		go func() { _, _ = s.put(s.writer, 0, "in doubt") }()
		time.Sleep(time.Second)
		s.writeExcept(0)
		require.NoError(t, compactWithinAMinute(t, s.writer, s.last))
		require.True(t, s.writer.Members[0].Up())
		require.Equal(t, []bool{false, true, true}, s.compacted())
	})
}

// So does a call that is repeated meanwhile, or that names an older revision.
func TestPhysicalCompactionWaitsForAMemberAfterTheOthers(t *testing.T) {
	tier.Set(t, tier.CI)
	synctest.Test(t, func(t *testing.T) {
		s := newSpaceTest(t)
		s.failUnderAWrite(0)
		first := s.start(s.other, &pb.CompactionRequest{Revision: s.last, Physical: true})
		time.Sleep(15 * time.Second)
		require.Equal(t, []bool{false, true, true}, s.compacted())
		repeated := s.start(s.writer, &pb.CompactionRequest{Revision: s.last, Physical: true})
		older := s.start(s.writer, &pb.CompactionRequest{Revision: s.first, Physical: true})
		time.Sleep(15 * time.Second)
		require.Empty(t, first)
		require.Empty(t, repeated)
		require.Empty(t, older)

		s.Members[0].SetDown(false)
		require.ErrorIs(t, <-repeated, rpctypes.ErrGRPCCompacted)
		require.Positive(t, s.Members[0].Compacted())
		require.ErrorIs(t, <-older, rpctypes.ErrGRPCCompacted)
		require.NoError(t, <-first)
	})
}

// All members fail: before the call, or just after the home member has applied the record.
func TestCompactWaitsWhileItCanReachNoMember(t *testing.T) {
	tier.Set(t, tier.CI)
	for name, recorded := range map[string]bool{"before the record": false, "after the record": true} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				s := newSpaceTest(t)
				failAll := func() {
					for _, m := range s.Members {
						m.SetDown(true)
					}
				}
				if recorded {
					s.Gates[0].Set(func(_ context.Context, req proto.Message, do func() (proto.Message, error)) (proto.Message, error) {
						if etcdfake.Writes(req) {
							s.Gates[0].Set(nil)
							_, _ = do()
							failAll()
						}
						return do()
					})
				} else {
					failAll()
				}
				result := s.start(s.other, &pb.CompactionRequest{Revision: s.last})
				time.Sleep(2 * wire.NoLeaderAfter)
				require.Empty(t, result)
				s.Members[0].SetDown(false)
				require.NoError(t, <-result)
				require.Equal(t, []bool{true, false, false}, s.compacted())
			})
		})
	}
}

// Every process that knew of the compaction is gone, and so is the first member that has recorded it.
func TestARecordOutlastsASecondFault(t *testing.T) {
	tier.Set(t, tier.CI)
	synctest.Test(t, func(t *testing.T) {
		s := newSpaceTest(t)
		s.failUnderAWrite(0)
		require.NoError(t, s.compact(s.other, s.last))
		s.writer.Process.Close()
		s.other.Process.Close()
		s.Members[1].SetDown(true)
		s.Members[0].SetDown(false)

		e := s.Open()
		require.Equal(t, s.last, e.Feeds.Compacted.Load())
		time.Sleep(catchUpBound)
		require.Positive(t, s.Members[0].Compacted())
		require.Equal(t, format.Number(s.last), s.Members[0].Get(format.KeyCompacted))
		s.Members[1].SetDown(false)
		s.requireCompactedAt(e, s.last, "v3", "later", "later")
	})
}

// The members' revisions keep rising without a stamp, as they do with leases.
func TestOtherProcessesDoNotRepeatAFinishedCompaction(t *testing.T) {
	tier.Set(t, tier.CI)
	synctest.Test(t, func(t *testing.T) {
		s := newSpaceTest(t)
		var requests, compactions atomic.Int64
		gate := &fakemeta.Gate{}
		for range 3 {
			s.OpenWithGate(gate)
		}
		require.NoError(t, s.compact(s.writer, s.last))
		gate.Set(func(_ context.Context, req proto.Message, do func() (proto.Message, error)) (proto.Message, error) {
			if _, ok := req.(*pb.CompactionRequest); ok {
				compactions.Add(1)
			}
			if read, ok := req.(*pb.RangeRequest); ok && string(read.Key) == format.KeyClock && read.Revision > 0 {
				requests.Add(1)
			}
			return do()
		})
		for range 8 {
			_, _, err := new(lease.Call).Grant(s.ctx, s.writer.Leases, 0, 1000)
			require.NoError(t, err)
			time.Sleep(10 * time.Second)
		}
		require.Zero(t, compactions.Load())
		require.EqualValues(t, 3*3*2, requests.Load(), "each process looks at each member once")
	})
}

// The compacting process serves no requests, so its closed revision stands still.
func TestAutoCompactionContinuesDuringAnOutage(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := newSpaceTest(t)
		s.other.Process.AutoCompact().ByAge(2 * time.Second)
		s.failUnderAWrite(0)
		time.Sleep(10 * time.Second)
		require.Equal(t, []bool{false, true, true}, s.compacted())
		for member := 1; member < 3; member++ {
			oldest := &pb.RangeRequest{Key: []byte(s.Key(member, 0)), Revision: s.Members[member].Compacted()}
			resp, err := s.Members[member].Client(nil).Range(s.ctx, oldest)
			require.NoError(t, err)
			require.Contains(t, string(resp.Kvs[0].Value), "later", "member %d keeps values from before the outage", member)
			_, err = s.writer.Reads.Range(s.ctx, &pb.RangeRequest{Key: oldest.Key, Revision: s.last - 1})
			require.ErrorIs(t, err, rpctypes.ErrGRPCCompacted)
		}
	})
}
