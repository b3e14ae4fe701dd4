package releases_test

import (
	"context"
	"encoding/json"
	"fmt"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"

	"github.com/metaetcd/metaetcd"
	"github.com/metaetcd/metaetcd/internal/clock"
	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/tests/internal/release"
)

// replaceHome moves to a layout in which a spare replaces the first member.
func (s *site) replaceHome(c *metaetcd.Client) {
	spare := s.Spare()
	require.NoError(s.t, c.Reshard(s.ctx, metaetcd.Layout{
		Members:  []metaetcd.Member{{Name: s.Members[1].Name()}, {Name: s.Members[2].Name()}, {Name: spare.Name(), Client: spare.Client(s.t)}},
		Sharding: metaetcd.Sharding{Segments: s.segments},
	}, metaetcd.Rebalance{}))
}

// The released process has died in the middle of a transaction.
func (b binaries) testReshardKeepsHistory(t *testing.T) {
	for segments, format := range []int{2, 3} {
		t.Run(fmt.Sprint("format=", format), func(t *testing.T) {
			t.Parallel()
			s := newSite(t, segments)
			w := s.newWriter(b.proxies[release.V0_2])
			w.fill(format == 2)
			commit := w.crash(false)
			require.Equal(t, format, s.format())
			c := s.Client(t)
			s.replaceHome(c)
			require.NoError(t, c.Close())
			require.Equal(t, 5, s.format())
			commit(s.decidedRevision(w.model))
			s.continueHistory(w.model)
		})
	}
}

// inFlight is the value of a write that reaches its member only after the move.
const inFlight = "in flight"

// The released process is not asked to compact: it guards a compaction with no
// epoch, so it may carry one out before it notices the move.
func (b binaries) testFrozenThroughAMove(t *testing.T) {
	for name, tc := range map[string]struct {
		holds    bool
		inFlight []clientv3.Op
	}{
		"sharer with a transaction across members": {false, puts("key", inFlight, 0, 12)},
		"holder with a put":                        {true, puts("key", inFlight, 0, 1)},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			s := newSite(t, 0)
			w := s.newWriter(b.proxies[release.V0_2])
			w.round("first")
			lease, old, today := w.grant(3600), w.process, s.Client(t)
			last := w.writeUntilHeld(tc.holds, today)

			var pending sync.WaitGroup
			defer pending.Wait()
			ctx, cancel := context.WithCancel(s.ctx)
			defer cancel()
			mustFail := func(op clientv3.Op) {
				pending.Go(func() {
					resp, err := old.Do(ctx, op)
					if assert.Error(t, err, "%v", resp.Get()) {
						assert.NoError(t, ctx.Err())
					}
				})
			}
			deliver := s.delay(inFlight, func() { mustFail(clientv3.OpTxn(nil, tc.inFlight, nil)) })
			thaw := old.freeze(t)
			require.Equal(t, tc.holds, s.clockIsHeld())

			s.replaceHome(today)
			watch := today.Watch(s.ctx, "", clientv3.WithPrefix(), clientv3.WithRev(last+1))
			resp, err := today.Txn(s.ctx).Then(append(puts("key", "after the move", 0, 12), clientv3.OpPut(hotKey, "after the move"))...).Commit()
			require.NoError(t, err)
			w.model.follow(t, watch, resp.Header.Revision)
			require.NoError(t, today.Close())

			before := s.revisions()[1:] // without the coordinator, where timers expire
			deliver()
			for i := range 12 {
				mustFail(clientv3.OpGet(spread("key", i)))
				mustFail(clientv3.OpPut(spread("key", i), "too late", clientv3.WithLease(lease)))
			}
			mustFail(clientv3.OpGet(hotKey))
			mustFail(clientv3.OpGet("", clientv3.WithPrefix()))
			mustFail(clientv3.OpDelete("d", clientv3.WithPrefix()))
			thaw()
			pending.Wait()
			_, err = old.Put(s.ctx, hotKey, "too late")
			require.ErrorContains(t, err, "stopped")
			for resp := range w.watch {
				require.Empty(t, resp.Events)
			}
			require.NoError(t, s.ctx.Err(), "the watch has not ended")
			fails(t, s.proxyCommand(b.proxies[release.V0_2]), "resharded")
			s.requireOnlyCleanUp(before)
			s.verify(w.model)
		})
	}
}

// requireOnlyCleanUp checks what the members have stored after some revisions.
// The released process deletes the decisions of its finished transactions without
// a guard, together with an empty manifest. It must write nothing else.
func (s *site) requireOnlyCleanUp(before []int64) {
	ctx, cancel := context.WithCancel(s.ctx)
	defer cancel()
	now := s.revisions()[1:]
	for i, n := range s.Nodes()[1:] {
		watch := n.DirectClient(s.t).Watch(ctx, "", clientv3.WithPrefix(), clientv3.WithRev(before[i]+1))
		for rev := before[i]; rev < now[i]; {
			for _, e := range receive(s.t, watch) {
				if kind := format.KindOf(e.Kv.Key); kind == format.KindManifest {
					marks, err := format.DecodeManifest(e.Kv.Value)
					require.NoError(s.t, err)
					require.Empty(s.t, marks, n.Name())
				} else {
					require.True(s.t, kind == format.KindTxn && e.Type == clientv3.EventTypeDelete, "%s: %v", n.Name(), e)
				}
				s.t.Logf("%s: %s %q", n.Name(), e.Type, e.Kv.Key)
				rev = e.Kv.ModRevision
			}
		}
	}
}

// writeUntilHeld makes the released process hold the clock, or share it with
// another. It returns the last revision.
func (w *writer) writeUntilHeld(held bool, other clientv3.KV) int64 {
	for {
		if !held {
			_, err := other.Put(w.ctx, hotKey, "from another process")
			require.NoError(w.t, err)
		}
		if rev := w.do(clientv3.OpPut(hotKey, "busy")); w.clockIsHeld() == held {
			return rev
		}
		time.Sleep(5 * time.Millisecond) // keeps the history short
	}
}

func (s *site) clockIsHeld() bool {
	c := s.Coordinator.DirectClient(s.t)
	defer c.Close()
	resp, err := c.Get(s.ctx, clock.Prefix+"clock/hand")
	require.NoError(s.t, err)
	var owner struct{ Held bool }
	require.Len(s.t, resp.Kvs, 1)
	require.NoError(s.t, json.Unmarshal(resp.Kvs[0].Value, &owner))
	return owner.Held
}

// delay calls send, and waits until a member receives a transaction that puts the
// value. The member gets to see it only in deliver, even if its sender has given
// up by then.
func (s *site) delay(value string, send func()) (deliver func()) {
	arrived := make(chan func(), 1)
	s.setInterceptor(func(ctx context.Context, req any, _ *grpc.UnaryServerInfo, handler grpc.UnaryHandler) (any, error) {
		if txn, _ := req.(*pb.TxnRequest); !putsValue(txn, value) {
			return handler(ctx, req)
		}
		var resp any
		var err error
		done := make(chan struct{})
		select {
		case arrived <- func() { resp, err = handler(context.WithoutCancel(ctx), req); close(done) }:
		case <-ctx.Done():
		}
		select {
		case <-done:
			return resp, err
		case <-ctx.Done():
			return nil, ctx.Err()
		}
	})
	defer s.intercept.Store(nil)
	send()
	select {
	case deliver = <-arrived:
	case <-s.ctx.Done():
		s.t.Fatal("the write did not reach a member")
	}
	return deliver
}
