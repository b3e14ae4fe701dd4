package write_test

import (
	"context"
	"fmt"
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

	"github.com/metaetcd/metaetcd/internal/engine"
	"github.com/metaetcd/metaetcd/internal/etcd/request"
	"github.com/metaetcd/metaetcd/internal/kv/commit"
	"github.com/metaetcd/metaetcd/internal/lease"
	"github.com/metaetcd/metaetcd/internal/testutil/etcdfake"
	"github.com/metaetcd/metaetcd/internal/testutil/fakemeta"
	"github.com/metaetcd/metaetcd/internal/testutil/kvtest"
)

const leaderLease = 7

// reign is a process that has a leader's key on m1, with leaderLease, and writes to m0.
type reign struct {
	*world
	key   string
	write *pb.TxnRequest
	rival *engine.Engine // another process
}

// elect returns a reign whose premise has been proved.
func (w *world) elect() *reign {
	r := &reign{world: w, key: w.Key(1, 0) + "leader", rival: w.Open()}
	_, _, err := new(lease.Call).Grant(w.t.Context(), w.Leases, leaderLease, 3600)
	require.NoError(w.t, err)
	elected := fakemeta.Do(w.t, w.Engine, kvtest.LeasedPutTxn(r.key, "", leaderLease))
	r.write = putIf(request.CreateIs([]byte(r.key), elected), w.Key(0, 0))
	r.proofs()
	return r
}

// try sends the guarded write, and reports whether it has succeeded.
func (r *reign) try() (bool, error) {
	ctx, cancel := context.WithTimeout(r.t.Context(), 15*time.Second)
	defer cancel()
	resp, err := r.Writes.Do(ctx, r.write)
	return resp.GetSucceeded(), err
}

// proofs sends the guarded write once the streams have caught up, and counts its proofs.
func (r *reign) proofs() int {
	synctest.Wait()
	var proofs atomic.Int32
	r.Gates[1].Set(func(_ context.Context, req proto.Message, do func() (proto.Message, error)) (proto.Message, error) {
		if etcdfake.Writes(req) && mentions(req, "leader") {
			proofs.Add(1)
		}
		return do()
	})
	defer r.Gates[1].Set(nil)
	succeeded, err := r.try()
	require.NoError(r.t, err)
	require.True(r.t, succeeded)
	return int(proofs.Load())
}

// lag hides the further revisions of m1 from all streams, until catchUp is called.
func (r *reign) lag() (catchUp func()) {
	m := r.Cluster.Members[1]
	m.ShowUntil(m.Revision())
	return func() { m.ShowUntil(0) }
}

// awaitDelete waits until a key is gone from its member.
func (r *reign) awaitDelete(member int, key string) {
	require.Eventually(r.t, func() bool { return r.Cluster.Members[member].Get(key) == nil }, time.Minute, 10*time.Millisecond)
	synctest.Wait()
}

func (r *reign) revoke(ctx context.Context) error {
	_, err := new(lease.Call).Revoke(ctx, r.rival.Leases, r.rival.Reads, leaderLease)
	return err
}

func (r *reign) byRival(ctx context.Context, ops ...*pb.RequestOp) error {
	_, err := r.rival.Writes.Do(ctx, kvtest.Txn(ops...))
	return err
}

func TestAnUnchangedPremiseIsProvedOnce(t *testing.T) {
	run(t, func(t *testing.T, w *world) {
		r := w.elect()
		require.Zero(t, r.proofs())

		fakemeta.Put(t, r.rival, r.key+"'s neighbor", "")
		require.Zero(t, r.proofs(), "the log shows a write to another key")

		defer r.lag()()
		require.Zero(t, r.proofs(), "no stamp lies between the waves")

		fakemeta.Put(t, r.rival, r.key+"'s neighbor", "")
		require.Equal(t, 1, r.proofs(), "the log lacks a stamp")
		require.Zero(t, r.proofs())

		defer w.Gates[1].Freeze(nil)()
		succeeded, err := r.try()
		require.NoError(t, err)
		require.True(t, succeeded, "the key's member is not needed")
	})
}

func TestSkippingProofsTakesBoundedTimeAndMemory(t *testing.T) {
	run(t, func(t *testing.T, w *world) {
		r := w.elect()
		var ops []*pb.RequestOp
		for n := range 10 {
			ops = append(ops, kvtest.Put(fmt.Sprint(w.Key(1, 0), n), ""))
		}
		for range 110 {
			require.NoError(t, r.byRival(t.Context(), ops...))
		}
		require.Equal(t, 1, r.proofs(), "too many events to search")
		require.Zero(t, r.proofs())

		long := r.key + strings.Repeat("x", commit.MaxRememberedKeyLen)
		r.write.Compare[0] = request.ModIs([]byte(long), 0)
		for range 2 {
			require.Equal(t, 1, r.proofs(), "the key is too long to remember")
		}
	})
}

func TestADeposedLeaderCannotWrite(t *testing.T) {
	for name, depose := range map[string]func(*reign, context.Context) error{
		"by name": func(r *reign, ctx context.Context) error { return r.byRival(ctx, kvtest.Delete(r.key, "")) },
		"by range": func(r *reign, ctx context.Context) error {
			return r.byRival(ctx, kvtest.Delete(r.Key(1, 0), r.key+"z"))
		},
		"by lease": (*reign).revoke,
		"with a put on another member": func(r *reign, ctx context.Context) error {
			return r.byRival(ctx, kvtest.Put(r.Key(0, 1), ""), kvtest.Delete(r.key, ""))
		},
	} {
		for _, lags := range []bool{false, true} {
			t.Run(fmt.Sprint(name, ", stream lags: ", lags), func(t *testing.T) {
				run(t, func(t *testing.T, w *world) {
					r := w.elect()
					require.Zero(t, r.proofs())
					catchUp := func() {}
					if lags {
						catchUp = r.lag()
					}
					var rival sync.WaitGroup // Its response may need the stream.
					defer rival.Wait()
					rival.Go(func() { assert.NoError(t, depose(r, t.Context())) })
					r.awaitDelete(1, r.key)

					time.AfterFunc(time.Second, catchUp)
					succeeded, err := r.try()
					require.NoError(t, err)
					require.False(t, succeeded)
				})
			})
		}
	}
}

// A reap skips the member of the leader's key, which is down, and deletes the lease's other key.
func TestALeaderWhoseLeaseHasEndedCannotWrite(t *testing.T) {
	run(t, func(t *testing.T, w *world) {
		r := w.elect()
		other := w.Key(0, 1)
		fakemeta.Do(t, w.Engine, kvtest.LeasedPutTxn(other, "", leaderLease))
		require.Zero(t, r.proofs())
		w.Cluster.Members[1].SetDown(true)
		var rival sync.WaitGroup
		defer rival.Wait()
		defer w.Cluster.Members[1].SetDown(false)
		rival.Go(func() { assert.NoError(t, r.revoke(t.Context())) })
		r.awaitDelete(0, other)

		_, err := r.try()
		require.ErrorIs(t, err, context.DeadlineExceeded)
	})
}

func TestAPremiseOnADamagedMemberDoesNotHold(t *testing.T) {
	run(t, func(t *testing.T, w *world) {
		r := w.elect()
		_, err := w.Cluster.Members[1].Client(nil).DeleteRange(t.Context(), &pb.DeleteRangeRequest{Key: []byte(r.key)})
		require.NoError(t, err)
		time.Sleep(10 * time.Second) // The stream does not cover the key, so only a later revision shows the gap.

		_, err = r.try()
		require.Error(t, err)
	})
}

// A wave has a guarded write, and then a delete of the leader's key that is slow to commit.
func TestAPremiseDoesNotOutlastAWaveThatWritesIt(t *testing.T) {
	fakemeta.Run(t, 3, func(t *testing.T, meta fakemeta.World) {
		w := &world{meta, t}
		r := w.elect()
		var callers sync.WaitGroup
		start := func(req *pb.TxnRequest) {
			callers.Go(func() { fakemeta.Do(t, w.Engine, req) })
			synctest.Wait()
		}
		allocate := w.Cluster.Clock.Freeze(nil)
		start(putIf(r.write.Compare[0], w.Key(2, 0))) // The next wave waits for this one.
		start(r.write)
		start(kvtest.DeleteTxn(r.key, ""))
		time.AfterFunc(500*time.Millisecond, w.Gates[1].Freeze(nil))
		allocate()
		time.Sleep(100 * time.Millisecond)

		succeeded, err := r.try()
		require.NoError(t, err)
		require.False(t, succeeded)
		callers.Wait()
	})
}

// The stamps of a wave reach no member, so the next epoch allocates them again, to a delete
// of the leader's key.
func TestAPremiseDoesNotOutlastItsEpoch(t *testing.T) {
	run(t, func(t *testing.T, w *world) {
		gate := new(fakemeta.Gate)
		w.Engine = w.OpenWithGate(gate)
		time.Sleep(5 * time.Second) // Without copies of the witnesses, the new clock would start far higher.
		r := w.elect()
		thaw := gate.Freeze(func(req proto.Message) bool { return etcdfake.Writes(req) && mentions(req, w.Key(0, 0)) })
		ctx, cancel := context.WithTimeout(t.Context(), time.Millisecond)
		defer cancel()
		_, err := w.Writes.Do(ctx, r.write)
		require.ErrorIs(t, err, context.DeadlineExceeded)

		w.Coordinator.Wipe()
		assert.NoError(t, r.byRival(t.Context(), kvtest.Delete(w.Key(1, 0), r.key+"z")))
		fakemeta.Put(t, r.rival, w.Key(1, 1), "")
		thaw()
		synctest.Wait()

		succeeded, err := r.try()
		require.NoError(t, err)
		require.False(t, succeeded)
	})
}
