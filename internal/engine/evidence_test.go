package engine_test

import (
	"context"
	"fmt"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/protobuf/proto"

	"github.com/metaetcd/metaetcd"
	"github.com/metaetcd/metaetcd/internal/clock"
	"github.com/metaetcd/metaetcd/internal/cluster/damage"
	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/testutil/etcdfake"
	"github.com/metaetcd/metaetcd/internal/testutil/kvtest"
)

// doomed opens a process that dies without a last word when kill is called.
func (p *pair) doomed() (c *metaetcd.Client, kill func()) {
	cfg := p.config()
	c = p.openWith(cfg)
	return c, func() {
		_ = cfg.Coordinator.Close()
		for _, m := range cfg.Members {
			_ = m.Client.Close()
		}
		_ = c.Close()
	}
}

// forgetCopies makes the members look as if only release 0.4 had run.
func (p *pair) forgetCopies() {
	for _, etcd := range []*etcdfake.Server{p.a, p.b} {
		p.direct(etcd, kvtest.Delete(format.KeySeen, ""), kvtest.Put(format.KeyCompacted, etcd.Get(format.KeyCompacted)))
	}
}

// requireNoClock checks that no process starts, and that member a is not raised.
func (p *pair) requireNoClock() {
	p.t.Helper()
	defer p.untouched(p.a)()
	_, err := metaetcd.New(p.within(10*time.Second), p.config())
	require.ErrorContains(p.t, err, "`metaetcd member replace a` with --as-is")
	found, err := clock.Inspect(p.t.Context(), p.coordinator.Client(nil), 0)
	require.NoError(p.t, err)
	require.Zero(p.t, found.Epoch)
}

// A power cut ends every process and empties the coordinator, and a member comes back
// from an old disk. The loss is a few seconds deep, or a process has just seen it.
func TestRollbackOutlastsTheCoordinatorAndEveryProcess(t *testing.T) {
	for _, name := range []string{"restored", "restored with a bumped revision"} {
		for _, seen := range []bool{false, true} {
			t.Run(fmt.Sprint(name, ", seen ", seen), func(t *testing.T) {
				onSite(t, func(t *testing.T, s *site) {
					p := s.newPair("ours", 1)
					c, kill := p.doomed()
					earlier := p.withHistory(c)
					last := s.put(c, "a/k", "last")
					if seen {
						time.Sleep(10 * time.Millisecond)
						p.coordinator.SetDown(true)
						harms[name].do(p, earlier)
						time.Sleep(1500 * time.Millisecond) // less than it takes to copy the witnesses
						kill()
					} else {
						time.Sleep(5 * time.Second)
						kill()
						harms[name].do(p, earlier)
					}
					p.wipeCoordinator()
					p.requireNoClock()

					s.start(101, "next")
					untouched := s.untouched(p.a)
					_, err := p.replaceCoordinator("next")
					require.ErrorContains(t, err, "metaetcd member replace a")
					untouched()

					p.replace(replacing{targets: map[string]string{"a": p.host("a")}, asIs: true})
					s.requireWhole(last, p.open())
				})
			})
		}
	}
}

// Whoever has not seen the lost write uses the member, until its revision, epoch and
// stamps are all higher than before. That convinces no process which has seen it, and
// such a process convinces the others.
func TestNoWriteEndsARollback(t *testing.T) {
	onSite(t, func(t *testing.T, s *site) {
		p := s.newPair("ours", 1)
		cfg := p.config()
		addresses := map[string]func() *etcdfake.Server{
			"far-c": func() *etcdfake.Server { return p.coordinator },
			"far-a": func() *etcdfake.Server { return p.a },
			"far-b": func() *etcdfake.Server { return p.b },
		}
		for host, etcd := range addresses {
			s.Point(host+":2379", etcd())
		}
		cfg.Coordinator, cfg.Members[0].Client, cfg.Members[1].Client = s.client("far-c"), s.client("far-a"), s.client("far-b")
		paused := s.openWith(cfg)
		earlier := p.withHistory(paused)
		time.Sleep(10 * time.Millisecond)
		for host := range addresses {
			s.Replace(host+":2379", nil)
		}
		p.restartA(p.restored(earlier))
		p.wipeCoordinator()
		fresh := p.observe()
		for range 10 {
			s.put(fresh.Client, "a/other", "v")
		}
		time.Sleep(5 * time.Second)

		for host, etcd := range addresses {
			s.Replace(host+":2379", etcd())
		}
		time.Sleep(20 * time.Second)
		for _, c := range []*metaetcd.Client{paused, fresh.Client, p.open()} {
			_, err := c.Put(s.within(5*time.Second), "a/k", "v")
			require.ErrorContains(t, err, "`metaetcd member replace a` with --as-is")
		}
		require.Equal(t, damage.GoneBack, p.judge("a").Kind)
		require.Nil(t, p.judge("b"))
	})
}

func TestForeignDeleteOutlastsTheCoordinatorAndEveryProcess(t *testing.T) {
	for name, meanwhile := range map[string]func(*pair){
		"even if compacted": func(p *pair) { compactDirectly(p.t, p.a) },
		"without copies":    (*pair).forgetCopies,
		"without copies, with another coordinator": func(p *pair) {
			p.forgetCopies()
			p.start(101, "next")
			_, err := p.replaceCoordinator("next")
			require.NoError(p.t, err)
		},
	} {
		t.Run(name, func(t *testing.T) {
			onSite(t, func(t *testing.T, s *site) {
				p, h := s.newPair("ours", 1), harms["delete"]
				c, kill := p.doomed()
				h.do(p, p.withHistory(c))
				time.Sleep(time.Second)
				kill()
				p.wipeCoordinator()
				meanwhile(p)
				o := p.observe()
				time.Sleep(time.Second)
				p.requireAlone(o, h)
			})
		})
	}
}

// A lost coordinator is routine: it accuses nobody, and skips no revision. Only if no
// witness is left does the process say so, and skip what a rollback could have taken.
func TestLostCoordinatorSkipsRevisionsOnlyWithoutWitnesses(t *testing.T) {
	onSite(t, func(t *testing.T, s *site) {
		p := s.newPair("ours", 1)
		c, kill := p.doomed()
		a, b := p.a.Save(), p.b.Save()
		last := s.put(c, "a/k", "v")
		time.Sleep(5 * time.Second)
		kill()
		p.wipeCoordinator()
		o := p.observe()
		require.Equal(t, last+1, s.put(o.Client, "a/k", "v"))
		require.NoError(t, o.Health(s.within(time.Minute)))
		require.NoError(t, o.Close())
		require.Empty(t, o.logs.FilterMessageSnippet("no witness").All())

		for _, replaced := range []bool{false, true} {
			p.restart("a", p.a, a)
			p.restart("b", p.b, b)
			if p.wipeCoordinator(); replaced {
				s.start(101, "next")
				_, err := p.replaceCoordinator("next")
				require.NoError(t, err)
			}
			o = p.observe()
			s.requireWhole(format.CutGap, o.Client)
			require.Len(t, o.logs.FilterMessageSnippet("no witness").All(), 1)
			require.Empty(t, o.alarms())
			require.NoError(t, o.Close())
		}
	})
}

// However many processes write, a member gets about one copy in two seconds, and none
// while nothing changes.
func TestCopiesAreCheap(t *testing.T) {
	onSite(t, func(t *testing.T, s *site) {
		p := s.newPair("ours", 1)
		var copies atomic.Int64
		s.Intercept(p.b, func(_ context.Context, req proto.Message, do func() (proto.Message, error)) (proto.Message, error) {
			if txn, _ := req.(*pb.TxnRequest); len(txn.GetSuccess()) > 0 && string(txn.Success[0].GetRequestPut().GetKey()) == format.KeySeen {
				copies.Add(1)
			}
			return do()
		})
		var processes []*metaetcd.Client
		for range 5 {
			processes = append(processes, p.open())
			time.Sleep(300 * time.Millisecond)
		}
		stop := s.writeTo("a/", processes...)
		time.Sleep(20 * time.Second)
		stop()
		require.InDelta(t, 10, copies.Load(), 2)
		time.Sleep(10 * time.Second)
		idle := copies.Load()
		time.Sleep(time.Minute)
		require.Equal(t, idle, copies.Load())
	})
}

// The restored members have forgotten a replacement, whose number is used again.
func TestReusedNumberInheritsNoWitness(t *testing.T) {
	onSite(t, func(t *testing.T, s *site) {
		p := s.newPair("ours", 1)
		c := p.open()
		a, b := p.a.Save(), p.b.Save()
		p.replace(replacing{targets: map[string]string{"a": p.host("a")}, asIs: true})
		var last int64
		for range 100 {
			last = s.put(c, "a/k", "v")
		}
		time.Sleep(5 * time.Second)
		p.restart("a", p.a, a)
		p.restart("b", p.b, b)
		p.wipeCoordinator()
		time.Sleep(5 * time.Second)
		p.replace(replacing{targets: map[string]string{"a": p.host("a"), "b": p.host("b")}, asIs: true})
		s.requireWhole(last, c, p.open())
	})
}

// The repair's part is in that package: it restores b's records while a is lost.
func TestReplaceBesideForeignDeletes(t *testing.T) {
	onSite(t, func(t *testing.T, s *site) {
		p := s.newPair("ours", 1)
		c := p.open()
		s.put(c, "b/k", "v")
		require.NoError(t, c.Close())
		p.restartA(s.start(1))
		fence := p.b.Get(format.KeyFence)
		s.direct(p.b, kvtest.Delete(format.KeyFence, ""), kvtest.Delete("b/k", ""))
		_, err := p.tryReplace(s.within(time.Minute), onto("a", p.host("a")))
		require.ErrorContains(t, err, "run `metaetcd repair` first")
		s.direct(p.b, kvtest.Put(format.KeyFence, fence))
		p.replace(onto("a", p.host("a")))
		require.Equal(t, damage.BadRecords, p.judge("b").Kind)

		asIs := replacing{targets: map[string]string{"b": p.host("b")}, asIs: true}
		untouched := s.untouched(p.b)
		_, err = p.tryReplace(s.within(time.Minute), asIs)
		require.ErrorContains(t, err, "run `metaetcd repair`, or accept that with --force")
		untouched()
		asIs.force = true
		s.requireWhole(p.replace(asIs).Since, p.open())
	})
}

// The member's snapshot has a lock, whose lease was revoked later. A held clock stands
// still, which must not make the coordinator look as if it had lost that lease.
func TestAsIsRevivesNoLeaseUnderAHeldClock(t *testing.T) {
	onSite(t, func(t *testing.T, s *site) {
		p := s.newPair("ours", 1)
		c, kill := p.doomed()
		lease, err := c.Grant(s.within(time.Minute), 3600)
		require.NoError(t, err)
		_, err = c.Put(s.within(time.Minute), "a/lock", "", clientv3.WithLease(lease.ID))
		require.NoError(t, err)
		saved := p.a.Save()
		_, err = c.Revoke(s.within(time.Minute), lease.ID)
		require.NoError(t, err)
		for held := 0; held < 10; time.Sleep(10 * time.Millisecond) {
			s.put(c, "b/k", "v")
			found, err := clock.Inspect(t.Context(), p.coordinator.Client(nil), 0)
			require.NoError(t, err)
			if found.Held {
				held++
			}
		}
		kill()
		p.restart("a", p.a, saved)
		p.replace(replacing{targets: map[string]string{"a": p.host("a")}, asIs: true})
		c = p.open()
		time.Sleep(time.Minute)
		s.requireAbsent(c, "a/lock")
		left, err := c.TimeToLive(s.within(time.Minute), lease.ID)
		require.NoError(t, err)
		require.EqualValues(t, -1, left.TTL)
	})
}

// The log of a wiped member no longer has what another client deleted before.
func TestWipeAfterForeignDeleteOfEverything(t *testing.T) {
	onSite(t, func(t *testing.T, s *site) {
		p := s.newPair("ours", 1)
		c := p.open()
		p.withHistory(c)
		s.direct(p.a, kvtest.Delete("\x00", "\x00"))
		time.Sleep(5 * time.Second)
		require.Contains(t, p.judge("a").Remedy(), "run `metaetcd repair`")
		p.restartA(s.start(1))
		require.Contains(t, p.judge("a").Remedy(), "run `metaetcd member replace a` with --empty")
	})
}
