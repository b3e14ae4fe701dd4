package write_test

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/protobuf/proto"

	"github.com/metaetcd/metaetcd/internal/engine"
	"github.com/metaetcd/metaetcd/internal/etcd/request"
	"github.com/metaetcd/metaetcd/internal/testutil/etcdfake"
	"github.com/metaetcd/metaetcd/internal/testutil/fakemeta"
	"github.com/metaetcd/metaetcd/internal/testutil/kvtest"
)

// stallPoint is the request of a transaction at which its writer stalls.
type stallPoint bool

const atDecision, atPart stallPoint = true, false

// stallAfterLock starts a process that puts "stalled" at a key of m0, which is the primary, and
// at locked, which is on m1. From its stall on, all its writes wait for resume.
func (w *world) stallAfterLock(locked string, at stallPoint) (writer *engine.Engine, resume func()) {
	gate, first := new(fakemeta.Gate), w.Key(0, 2)
	writer = w.OpenWithGate(gate)
	stalled, stall := context.WithCancel(w.t.Context())
	resume = gate.Freeze(func(req proto.Message) bool {
		if mentions(req, "stalled") && mentions(req, first) == (at == atDecision) {
			stall()
		}
		return etcdfake.Writes(req) && stalled.Err() != nil
	})
	go func() {
		_, _ = writer.Writes.Do(w.t.Context(), kvtest.Txn(kvtest.Put(first, "stalled"), kvtest.Put(locked, "stalled")))
	}()
	<-stalled.Done()
	synctest.Wait()
	return writer, resume
}

// writesBehind returns each kind of write that waits for the lock of a key of m1. Each takes
// the caller's number. The other keys are on m2.
func (w *world) writesBehind(locked string, created int64) map[string]func(n int) *pb.TxnRequest {
	own := func(member, n int) string { return fmt.Sprint(w.Key(member, 1), "-", n) }
	guarded := func(guard *pb.Compare, ops ...*pb.RequestOp) *pb.TxnRequest {
		return &pb.TxnRequest{Compare: []*pb.Compare{guard}, Success: ops}
	}
	leads := request.CreateIs([]byte(locked), created)
	return map[string]func(int) *pb.TxnRequest{
		"put":    func(int) *pb.TxnRequest { return kvtest.PutTxn(locked, "v") },
		"delete": func(int) *pb.TxnRequest { return kvtest.DeleteTxn(locked, "") },
		"lost swap": func(int) *pb.TxnRequest {
			return guarded(request.ModIs([]byte(locked), 1), kvtest.Put(locked, "v"), kvtest.Put(own(2, 0), "v"))
		},
		"guarded put": func(n int) *pb.TxnRequest { return guarded(leads, kvtest.Put(own(2, n), "v")) },
		"guarded puts": func(n int) *pb.TxnRequest {
			return guarded(leads, kvtest.Put(own(2, n), "v"), kvtest.Put(own(1, n), "v"))
		},
		"two members": func(n int) *pb.TxnRequest {
			return kvtest.Txn(kvtest.Put(locked, "v"), kvtest.Put(own(2, n), "v"))
		},
		"range delete": func(int) *pb.TxnRequest { return kvtest.DeleteTxn("k", "l") },
	}
}

// expectNoSpace starts a backlog of a write in each process. The returned function checks
// that all fail with ErrNoSpace within a limit.
func (w *world) expectNoSpace(limit time.Duration, write func(int) *pb.TxnRequest, processes ...*engine.Engine) (wait func()) {
	ctx, cancel := context.WithTimeout(w.t.Context(), limit)
	var callers sync.WaitGroup
	var failed sync.Once
	for n := range 40 * len(processes) {
		callers.Go(func() {
			if _, err := processes[n%len(processes)].Writes.Do(ctx, write(n)); !errors.Is(err, rpctypes.ErrGRPCNoSpace) {
				failed.Do(func() { assert.ErrorIs(w.t, err, rpctypes.ErrGRPCNoSpace) })
			}
		})
	}
	synctest.Wait()
	return func() {
		callers.Wait()
		cancel()
	}
}

// needTheLock are all of writesBehind but the lost swap, which a snapshot answers if it can.
var needTheLock = []string{"put", "delete", "guarded put", "guarded puts", "two members", "range delete"}

// eachWriteBehindALock runs a test for some of writesBehind, on three members.
func eachWriteBehindALock(t *testing.T, names []string, test func(w *world, locked string, write func(int) *pb.TxnRequest)) {
	for _, name := range names {
		t.Run(name, func(t *testing.T) {
			fakemeta.Run(t, 3, func(t *testing.T, meta fakemeta.World) {
				w, locked := &world{meta, t}, meta.Key(1, 0)
				test(w, locked, w.writesBehind(locked, w.Put(locked, "old"))[name])
			})
		})
	}
}

// A member fills up before it has its part of a transaction, so the part's lock stays.
func TestWritesFailBehindTheLockOfAFullMember(t *testing.T) {
	eachWriteBehindALock(t, append(needTheLock, "lost swap"), func(w *world, locked string, write func(int) *pb.TxnRequest) {
		writer, resume := w.stallAfterLock(locked, atPart)
		defer resume()
		waiting := w.expectNoSpace(time.Second, write, w.Engine)
		w.Cluster.Members[1].SetFull(true)
		resume()
		waiting()
		w.expectNoSpace(time.Second, write, w.Engine, writer)()

		w.Cluster.Members[1].SetFull(false)
		require.Equal(w.t, "stalled", string(w.get(locked).Value))
		fakemeta.Do(w.t, w.Engine, write(0))
	})
}

// The lock is on a healthy member, but its writer is gone, and its primary takes no abort record.
func TestWritesFailBehindALockWhosePrimaryIsFull(t *testing.T) {
	eachWriteBehindALock(t, needTheLock, func(w *world, locked string, write func(int) *pb.TxnRequest) {
		_, resume := w.stallAfterLock(locked, atDecision)
		defer resume()
		w.Cluster.Members[0].SetFull(true)
		w.expectNoSpace(4*time.Second, write, w.Engine)()
		w.expectNoSpace(time.Second, write, w.Engine)()
		fakemeta.Do(w.t, w.Engine, kvtest.Txn(kvtest.Put(w.Key(1, 2), "v"), kvtest.Put(w.Key(2, 2), "v"))) // needs other slots

		w.Cluster.Members[0].SetFull(false)
		require.Equal(w.t, "old", string(w.get(locked).Value))
		fakemeta.Do(w.t, w.Engine, write(0))
	})
}

// A resolver needs no space on the primary to finish a transaction that is decided.
func TestAFullPrimaryStrandsNoDecidedTransaction(t *testing.T) {
	run(t, func(t *testing.T, w *world) {
		locked := w.Key(1, 0)
		_, resume := w.stallAfterLock(locked, atPart)
		defer resume()
		w.Cluster.Members[0].SetFull(true)
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		resp, err := w.Writes.Put(ctx, &pb.PutRequest{Key: []byte(locked), PrevKv: true})
		require.NoError(t, err)
		require.Equal(t, "stalled", string(resp.PrevKv.Value))
	})
}
