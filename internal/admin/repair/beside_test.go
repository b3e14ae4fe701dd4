package repair_test

import (
	"context"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/protobuf/proto"

	"github.com/metaetcd/metaetcd"
	"github.com/metaetcd/metaetcd/internal/admin/repair"
	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/testutil/etcdfake"
)

// A replacement needs the records of the other members, so a repair restores them
// without waiting for one. It cuts only when it is run again.
func TestRecordsAreRestoredBesideALoss(t *testing.T) {
	for name, lost := range map[string]func(*world) *etcdfake.Server{
		"member":      func(w *world) *etcdfake.Server { return w.etcds["a"] },
		"coordinator": func(w *world) *etcdfake.Server { return w.coordinator },
	} {
		t.Run(name, func(t *testing.T) {
			inWorld(t, func(t *testing.T, w *world) {
				p := w.open()
				p.put("b/k", "v")
				want := p.list("b/")
				require.NoError(t, p.Close())
				w.direct("b").delete("\x00", "\x00")
				lost(w).SetDown(true)
				report, err := repair.Run(w.bounded(), w.config(network(t)))
				require.ErrorContains(t, err, "repair again")
				require.Equal(t, map[string]repair.Outcome{"b/k": repair.Restored}, outcomes(report))
				require.NotNil(t, w.etcds["b"].Get(format.KeyFence))
				require.Zero(t, w.topology().Since("b"))

				lost(w).SetDown(false)
				require.Positive(t, w.repair().Revision)
				p = w.open()
				require.Equal(t, want, p.list("b/"))
				p.requireWorks()
			})
		})
	}
}

// The coordinator's address leads to another etcd, which knows none of the processes.
func TestAWrongCoordinatorIsRefused(t *testing.T) {
	inWorld(t, func(t *testing.T, w *world) {
		w.damaged()
		w.coordinator = w.etcds["c"]
		require.ErrorContains(t, w.refused(), "the recorded coordinator is")
	})
}

// The writer dies between its decision on a and its part on b, whose key another client
// then writes. The part is applied before the repair, or in its freeze.
func TestPendingPartKeepsItsVersion(t *testing.T) {
	for name, harm := range map[string]func(direct){
		"delete": func(d direct) { d.delete("b/k", "") },
		"put":    func(d direct) { d.put("b/k", "foreign") },
	} {
		for when, early := range map[string]bool{"before": true, "in the freeze": false} {
			t.Run(name+", "+when, func(t *testing.T) {
				inWorld(t, func(t *testing.T, w *world) {
					var armed atomic.Bool
					var part atomic.Pointer[pb.TxnRequest]
					l := w.layout("a", "b")
					l.Members[1].Client = w.dial(w.etcds["b"], func(
						_ context.Context, req proto.Message, do func() (proto.Message, error),
					) (proto.Message, error) {
						if txn, _ := req.(*pb.TxnRequest); armed.Load() && w.etcds["a"].Get("a/k") != nil && etcdfake.Writes(req) {
							part.CompareAndSwap(nil, txn)
							return nil, etcdfake.ErrLost
						}
						return do()
					})
					cli, err := metaetcd.New(w.bounded(), metaetcd.Config{
						Coordinator: w.dial(w.coordinator, network(t)), Members: l.Members, Sharding: l.Sharding, Placement: l.Placement,
					})
					require.NoError(t, err)
					for range 5 {
						process{cli, w}.put("b/k", "old")
					}
					armed.Store(true)
					ctx, cancel := context.WithTimeout(t.Context(), time.Second)
					defer cancel()
					_, _ = cli.Txn(ctx).Then(clientv3.OpPut("a/k", "new"), clientv3.OpPut("b/k", "new")).Commit()
					require.NoError(t, cli.Close())
					require.NotNil(t, part.Load())

					if harm(w.direct("b")); early {
						resp, err := w.direct("b").kv.Txn(t.Context(), part.Load())
						require.NoError(t, err)
						require.True(t, resp.Succeeded)
					}
					w.repair()
					p := w.open()
					require.Len(t, p.list("b/"), 1)
					require.Regexp(t, "b/k=new .* version 6 ", p.list("b/")[0])
					p.requireWorks()
				})
			})
		}
	}
}

func TestRepairOfAFullMemberSaysHowToMakeSpace(t *testing.T) {
	inWorld(t, func(t *testing.T, w *world) {
		p := w.open()
		p.put("b/k", "v")
		w.direct("b").delete("b/k", "")
		w.etcds["b"].SetFull(true)
		_, err := repair.Run(w.bounded(), w.config(network(t)))
		require.ErrorContains(t, err, "--quota-backend-bytes")
		w.etcds["b"].SetFull(false)
		require.Equal(t, map[string]repair.Outcome{"b/k": repair.Restored}, outcomes(w.repair()))
	})
}
