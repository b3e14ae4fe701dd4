package releases_test

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc"

	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/kv/commit"
	"github.com/metaetcd/metaetcd/internal/testutil/tier"
	"github.com/metaetcd/metaetcd/tests/internal/release"
)

// Release 0.8 gives a part to a member where a transaction only compares keys. Today's
// code releases that member early. Both must respect the other's locks and lease holds.
func TestLocksBesideTheRelease(t *testing.T) {
	tier.Set(t, tier.Long)
	c := commands{today: buildCommand(t), released: release.Export(t, release.V0_8).Command(t)}
	for name, test := range map[string]func(*mixed){
		"GuardIsRewritten":     (*mixed).contendForGuard,
		"RewriteArrivesLate":   (*mixed).rewriteArrivesLate,
		"KilledBeforeDecision": func(m *mixed) { m.killUnderLocks(false) },
		"KilledAfterDecision":  func(m *mixed) { m.killUnderLocks(true) },
		"LeaseExpires":         func(m *mixed) { m.endLeaseUnderLoad(nil) },
		"TodayRevokes":         func(m *mixed) { m.endLeaseUnderLoad(m.today) },
		"ReleaseRevokes":       func(m *mixed) { m.endLeaseUnderLoad(m.old) },
	} {
		t.Run(name, func(t *testing.T) {
			s := newNumberedSite(t)
			m := &mixed{today: s.serve(s.command(c.today, "serve")), old: s.serve(s.command(c.released, "serve"))}
			m.writer = s.writerOf(m.old)
			m.do(clientv3.OpPut(guardKey, guardOpen))
			test(m)
			m.do(clientv3.OpPut(hotKey, "last"))
			m.checkCopies()
			s.verifyWatch(s.Client(t), m.model, 1, func(string) bool { return true }, "", clientv3.WithPrefix())
			succeeds(t, s.command(c.today, "check"))
			succeeds(t, s.command(c.released, "check"))
		})
	}
}

// mixed is a process of today's code and a released one, whose watch is the model.
type mixed struct {
	*writer
	today, old *process
}

const (
	guardKey, copyPrefix = "0/guard", "1/copy/"
	guardOpen, guardShut = "open", "shut"
)

// copyGuard puts the guard's value on another member. It compares too many keys for
// proofs, and so takes locks.
func copyGuard(ctx context.Context, p *process, name string) error {
	guards := []clientv3.Cmp{clientv3.Compare(clientv3.Value(guardKey), "=", guardOpen)}
	for i := range commit.MaxPremises {
		guards = append(guards, clientv3.Compare(clientv3.CreateRevision(fmt.Sprint("0/absent", i)), "=", 0))
	}
	key := copyPrefix + name
	_, err := p.Txn(ctx).If(guards...).Then(clientv3.OpPut(key, guardOpen)).Else(clientv3.OpPut(key, guardShut)).Commit()
	return err
}

// checkCopies checks that each copy has the value that the guard had at its revision.
func (m *mixed) checkCopies() {
	var guard pair
	for _, c := range m.model.changes {
		if c.KV.Key == guardKey {
			guard = c.KV
		} else if strings.HasPrefix(c.KV.Key, copyPrefix) {
			require.Equal(m.t, guard.Value, c.KV.Value, "%+v follows %+v", c.KV, guard)
		}
	}
}

// contendForGuard makes the workers of both processes copy and rewrite the guard.
func (m *mixed) contendForGuard() {
	const workers, rounds = 8, 40
	var g errgroup.Group
	for i := range workers {
		p := []*process{m.today, m.old}[i%2]
		g.Go(func() (err error) {
			for n := 0; n < rounds && err == nil; n++ {
				_, err = p.Put(m.ctx, guardKey, []string{guardOpen, guardShut}[n%2])
				err = errors.Join(err, copyGuard(m.ctx, p, fmt.Sprint(i)))
			}
			return err
		})
	}
	require.NoError(m.t, g.Wait())
	for i := range workers {
		require.EqualValues(m.t, rounds, get(m.ctx, m.t, m.old, fmt.Sprint(copyPrefix, i))[0].Version)
	}
}

// rewriteArrivesLate delays the release's put of the guard until today's process has copied
// the guard with a higher stamp, and has unlocked it. The put must then take a new stamp.
func (m *mixed) rewriteArrivesLate() {
	stamped, stamp := context.WithCancel(m.ctx)
	defer stamp()
	unlocked, unlock := context.WithCancel(m.ctx)
	defer unlock()
	m.setInterceptor(func(ctx context.Context, req any, _ *grpc.UnaryServerInfo, handle grpc.UnaryHandler) (any, error) {
		switch txn, _ := req.(*pb.TxnRequest); {
		case putsValue(txn, guardShut):
			stamp()
			<-unlocked.Done()
		case unlocksSlots(txn):
			defer unlock()
		}
		return handle(ctx, req)
	})
	var g errgroup.Group
	g.Go(func() error {
		_, err := m.old.Put(m.ctx, guardKey, guardShut)
		return err
	})
	<-stamped.Done()
	require.NoError(m.t, copyGuard(m.ctx, m.today, "early"))
	require.NoError(m.t, g.Wait())
}

// unlocksSlots reports whether a member transaction requires a slot to have a given holder.
func unlocksSlots(txn *pb.TxnRequest) bool {
	return slices.ContainsFunc(txn.GetCompare(), func(c *pb.Compare) bool {
		return format.KindOf(c.Key) == format.KindSlot && c.Result == pb.Compare_EQUAL
	})
}

// killUnderLocks kills today's process while it has the guard locked. The release finds no
// decision record, even if the copy has committed, and must break the locks.
func (m *mixed) killUnderLocks(committed bool) {
	get(m.ctx, m.t, m.today, guardKey) // waits until the process has started
	thaw := m.old.freeze(m.t)          // or it could abort a slow writer too early
	decisionSent, sendDecision := context.WithCancel(m.ctx)
	defer sendDecision()
	unlockSent, sendUnlock := context.WithCancel(m.ctx)
	defer sendUnlock()
	m.setInterceptor(func(ctx context.Context, req any, _ *grpc.UnaryServerInfo, handle grpc.UnaryHandler) (any, error) {
		switch txn, _ := req.(*pb.TxnRequest); {
		case putsValue(txn, guardOpen) && committed:
			defer sendDecision()
			return handle(ctx, req)
		case putsValue(txn, guardOpen):
			sendDecision()
		case unlocksSlots(txn):
			sendUnlock()
		default:
			return handle(ctx, req)
		}
		<-ctx.Done()
		return nil, ctx.Err()
	})
	var pending sync.WaitGroup
	pending.Go(func() { _ = copyGuard(m.ctx, m.today, "killed") })
	<-decisionSent.Done()
	<-unlockSent.Done()
	m.today.kill()
	pending.Wait()
	require.NoError(m.t, m.ctx.Err(), "the decision and the early release were not both sent")
	m.intercept.Store(nil)
	thaw()

	m.do(clientv3.OpPut(guardKey, guardShut))
	require.NoError(m.t, copyGuard(m.ctx, m.old, "afterwards"))
	_, exists := m.model.state[copyPrefix+"killed"]
	require.Equal(m.t, committed, exists)
	require.Regexp(m.t, `(?m)^metaetcd_lock_aborts_total\S* [1-9]`, m.scrape(m.old))
}

// endLeaseUnderLoad ends a lease while both processes keep putting it on two members, so
// that some transaction nearly always holds it. Without a revoker, the lease expires.
func (m *mixed) endLeaseUnderLoad(revoker *process) {
	const workers = 8
	ttl := int64(600)
	if revoker == nil {
		ttl = 5
	}
	lease := m.grant(ttl)
	var acknowledged atomic.Int64
	var g errgroup.Group
	for i := range workers {
		p := []*process{m.today, m.old}[i%2]
		put := func(member int) clientv3.Op {
			return clientv3.OpPut(fmt.Sprint(member, "/leased/", i), "v", clientv3.WithLease(lease))
		}
		g.Go(func() error {
			for {
				if _, err := p.Txn(m.ctx).Then(put(0), put(1)).Commit(); errors.Is(err, rpctypes.ErrLeaseNotFound) {
					return nil
				} else if err != nil {
					return err
				}
				acknowledged.Add(1)
			}
		})
	}
	if revoker != nil {
		for i := range workers {
			m.awaitEvents(1, fmt.Sprint("1/leased/", i), 3)
		}
		_, err := revoker.Revoke(m.ctx, lease)
		require.NoError(m.t, err)
	}
	require.NoError(m.t, g.Wait())
	for _, p := range []*process{m.today, m.old} {
		require.Len(m.t, get(m.ctx, m.t, p, "", clientv3.WithPrefix()), 1, "only the guard has no lease")
	}

	m.do(clientv3.OpPut(hotKey, "after the lease"))
	putsAt := map[int64]int{}
	deleted := false
	for _, c := range m.model.changes {
		deleted = deleted || c.KV.Version == 0
		if c.KV.Lease != 0 {
			require.False(m.t, deleted, "%+v follows the end of its lease", c.KV)
			putsAt[c.KV.Mod]++
		}
	}
	require.True(m.t, deleted)
	require.Len(m.t, putsAt, int(acknowledged.Load()))
	for rev, count := range putsAt {
		require.Equal(m.t, 2, count, "puts at revision %d", rev)
	}
}
