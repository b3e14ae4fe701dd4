package engine_test

import (
	"context"
	"fmt"
	"slices"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"go.uber.org/zap/zaptest/observer"
	"google.golang.org/protobuf/proto"

	"github.com/metaetcd/metaetcd"
	"github.com/metaetcd/metaetcd/internal/clock"
	"github.com/metaetcd/metaetcd/internal/cluster/damage"
	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/testutil/etcdfake"
	"github.com/metaetcd/metaetcd/internal/testutil/kvtest"
)

// observed is a process with its logs and metrics.
type observed struct {
	*metaetcd.Client
	logs    *observer.ObservedLogs
	metrics *prometheus.Registry
}

func (p *pair) observe() observed {
	core, logs := observer.New(zap.InfoLevel)
	cfg, metrics := p.config(), prometheus.NewRegistry()
	cfg.Logger, cfg.Metrics = zap.New(core), metrics
	return observed{p.openWith(cfg), logs, metrics}
}

func (o observed) alarms() []observer.LoggedEntry {
	return o.logs.FilterMessageSnippet("is damaged").All()
}

// causes returns the labels of metaetcd_member_damaged wherever it is 1.
func (o observed) causes(t *testing.T) (all []string) {
	families, err := o.metrics.Gather()
	require.NoError(t, err)
	for _, f := range families {
		for _, m := range f.Metric {
			if f.GetName() == "metaetcd_member_damaged" && m.GetGauge().GetValue() == 1 {
				all = append(all, m.Label[1].GetValue()+" "+m.Label[0].GetValue())
			}
		}
	}
	return all
}

// direct applies operations on an etcd, past metaetcd.
func (s *site) direct(etcd *etcdfake.Server, ops ...*pb.RequestOp) {
	s.t.Helper()
	_, err := etcd.Client(nil).Txn(s.t.Context(), kvtest.Txn(ops...))
	require.NoError(s.t, err)
}

// restartA stops member a's servers, and starts them with the data of etcd.
func (p *pair) restartA(etcd *etcdfake.Server) {
	p.a = etcd
	for _, host := range p.hosts("a") {
		p.Replace(host+":2379", etcd)
	}
}

// restored returns an etcd with a snapshot of member a.
func (p *pair) restored(snapshot etcdfake.Snapshot) *etcdfake.Server {
	etcd := p.start(1)
	etcd.Restore(snapshot)
	return etcd
}

func (p *pair) judge(name string) *damage.Error {
	p.t.Helper()
	t, err := format.ParseTopology(p.b.Get(format.KeyTopology))
	require.NoError(p.t, err)
	d, err := damage.Judge(p.within(time.Minute), p.client(p.hosts("c")...), p.client(p.hosts(name)...), t, name)
	require.NoError(p.t, err)
	return d
}

// harm is something that happens to member a, which is the home. earlier is a
// snapshot from before its last write.
type harm struct {
	do    func(p *pair, earlier etcdfake.Snapshot)
	kind  damage.Kind
	is    error
	texts []string
}

func directly(ops ...*pb.RequestOp) func(*pair, etcdfake.Snapshot) {
	return func(p *pair, _ etcdfake.Snapshot) { p.direct(p.a, ops...) }
}

var harms = map[string]harm{
	"put": {
		directly(kvtest.Put("a/junk", "v")),
		damage.Foreign, metaetcd.ErrNotEmpty, []string{`"a/junk"`, "`metaetcd repair`"},
	},
	"put with a header": {
		directly(kvtest.Put("a/k", format.Header{Stamp: 2, Create: 2}.Value(nil))),
		damage.Foreign, metaetcd.ErrNotEmpty, []string{`"a/k"`, "`metaetcd repair`"},
	},
	"delete": {
		directly(kvtest.Delete("a/k", "")),
		damage.Foreign, metaetcd.ErrNotEmpty, []string{`"a/k"`, "`metaetcd repair`"},
	},
	"deleted slots": {
		directly(kvtest.Delete("\x00slot/", "\x00slot0")),
		damage.BadRecords, metaetcd.ErrLostMember, []string{`"\x00slot/`, "and more", "`metaetcd member replace a`"},
	},
	"malformed record": {
		directly(kvtest.Put(format.KeyCompacted, "x")),
		damage.BadRecords, metaetcd.ErrLostMember, []string{`"\x00compacted"`, "`metaetcd member replace a`"},
	},
	"missing fence": {
		directly(kvtest.Delete(format.KeyFence, "")),
		damage.BadRecords, metaetcd.ErrLostMember, []string{`"\x00fence"`, "`metaetcd member replace a`"},
	},
	"restored": {
		func(p *pair, earlier etcdfake.Snapshot) { p.restartA(p.restored(earlier)) },
		damage.GoneBack, metaetcd.ErrLostMember, []string{"its own revision", "`metaetcd member replace a` with --as-is"},
	},
	"restored with a bumped revision": {
		func(p *pair, earlier etcdfake.Snapshot) {
			etcd := p.restored(earlier)
			etcd.Bump(1_000_000)
			p.restartA(etcd)
		},
		damage.GoneBack, metaetcd.ErrLostMember, []string{"its highest stamp", "`metaetcd member replace a` with --as-is"},
	},
	"empty": {
		func(p *pair, _ etcdfake.Snapshot) { p.restartA(p.start(1)) },
		damage.Empty, metaetcd.ErrLostMember, []string{"no topology record", "`metaetcd member replace a` with --empty"},
	},
}

// withHistory writes a/k twice, and returns a snapshot of member a in between.
func (p *pair) withHistory(c *metaetcd.Client) etcdfake.Snapshot {
	p.put(c, "a/k", "old")
	earlier := p.a.Save()
	p.put(c, "a/k", "new")
	return earlier
}

// requireAlone checks that a process names member a's damage, sends it no request
// for keys, and serves member b.
func (p *pair) requireAlone(o observed, h harm) {
	t := p.t
	t.Helper()
	untouched := p.untouched(p.a)
	requireNamed := func(_ any, err error) {
		t.Helper()
		require.ErrorIs(t, err, h.is)
		require.NotErrorIs(t, err, metaetcd.ErrUnknownOutcome)
		named := new(metaetcd.MemberError)
		require.ErrorAs(t, err, &named)
		require.Equal(t, "a", named.Member)
		require.ErrorContains(t, err, h.texts[len(h.texts)-1])
		require.NotContains(t, err.Error(), `"a/`, "the user may have no right to the key")
	}
	requireNamed(o.Get(p.within(time.Second), "a/k"))
	requireNamed(o.Get(p.within(time.Second), "a/k", clientv3.WithSerializable()))
	requireNamed(o.Get(p.within(time.Second), "", clientv3.WithPrefix()))
	requireNamed(o.Put(p.within(time.Second), "a/k", "lost"))
	requireNamed(o.Txn(p.within(time.Second)).Then(clientv3.OpPut("a/k", "lost"), clientv3.OpPut("b/k", "lost")).Commit())
	health := o.Health(p.within(time.Second))
	require.ErrorIs(t, health, h.is)
	for _, text := range h.texts {
		require.ErrorContains(t, health, text)
	}
	require.Equal(t, []string{"a " + string(h.kind)}, o.causes(t))
	require.NotEmpty(t, o.alarms())
	require.Contains(t, fmt.Sprint(o.alarms()[0].ContextMap()), h.texts[len(h.texts)-1])

	events := p.watch(o.Client, "b/", p.put(o.Client, "b/k", "1")+1)
	lease, err := o.Grant(p.within(time.Minute), 60)
	require.NoError(t, err)
	_, err = o.Put(p.within(time.Minute), "b/k", "2", clientv3.WithLease(lease.ID))
	require.NoError(t, err)
	require.Equal(t, "2", string((<-events).Events[0].Kv.Value))
	_, err = o.KeepAliveOnce(p.within(time.Minute), lease.ID)
	require.NoError(t, err)
	p.requireValue(o.Client, "b/k", "2")
	untouched()
}

// Running processes isolate a damaged member, and so do those that start later.
func TestDamageWhileProcessesRun(t *testing.T) {
	for name, h := range harms {
		t.Run(name, func(t *testing.T) {
			onSite(t, func(t *testing.T, s *site) {
				p := s.newPair("ours", 1)
				writer, reader := p.observe(), p.observe()
				earlier := p.withHistory(writer.Client)
				events := s.watch(reader.Client, "a/", 0)
				time.Sleep(2 * time.Second)
				require.Nil(t, p.judge("a"))

				h.do(p, earlier)
				time.Sleep(5 * time.Second)
				for _, o := range []observed{writer, reader, p.observe()} {
					p.requireAlone(o, h)
				}
				require.Empty(t, events)
				require.Equal(t, h.kind, p.judge("a").Kind)
				require.Nil(t, p.judge("b"))
			})
		})
	}
}

// The witness that a process leaves when it closes covers its last write.
func TestDamageWhileNoProcessRuns(t *testing.T) {
	for name, h := range harms {
		t.Run(name, func(t *testing.T) {
			onSite(t, func(t *testing.T, s *site) {
				p := s.newPair("ours", 1)
				first := p.open()
				earlier := p.withHistory(first)
				require.NoError(t, first.Close())

				h.do(p, earlier)
				untouched := s.untouched(p.a)
				require.Equal(t, h.kind, p.judge("a").Kind)
				p.requireAlone(p.observe(), h)
				untouched()
			})
		})
	}
}

// No request gets through to a restored member before the process has noticed, even
// if it has missed the lost write itself.
func TestRestoredMemberServesNothing(t *testing.T) {
	onSite(t, func(t *testing.T, s *site) {
		p := s.newPair("ours", 3)
		cfg := p.config()
		cfg.Members[0].Client = s.client("far-a")
		s.Point("far-a:2379", p.a)
		near, far := p.open(), s.openWith(cfg)
		s.put(far, "a/k", "old")
		earlier := p.a.Save()
		s.Replace("far-a:2379", nil)
		s.put(near, "a/k", "new")
		require.NoError(t, near.Close())

		etcd := p.restored(earlier)
		untouched := s.untouched(etcd)
		s.Point("far-a:2379", etcd)
		_, err := far.Put(s.within(time.Minute), "a/k", "lost")
		require.ErrorIs(t, err, metaetcd.ErrLostMember)
		untouched()

		// The verdict is not stored: the address may just have been wrong.
		s.requireValue(p.open(), "a/k", "new")
		s.Point("far-a:2379", p.a)
		s.requireValue(far, "a/k", "new")
		s.awaitHealthy(far)
	})
}

// The witness outlasts the compaction of the evidence.
func TestForeignWriteOutlastsCompaction(t *testing.T) {
	onSite(t, func(t *testing.T, s *site) {
		p, h := s.newPair("ours", 1), harms["delete"]
		first := p.open()
		h.do(p, p.withHistory(first))
		time.Sleep(5 * time.Second)
		require.NoError(t, first.Close())
		compactDirectly(t, p.a)
		p.requireAlone(p.observe(), h)
	})
}

// A write whose response is lost, and which a foreign write precedes in the log, has
// no outcome that the process could learn.
func TestWriteInDoubtOnDamagedMember(t *testing.T) {
	onSite(t, func(t *testing.T, s *site) {
		p := s.newPair("ours", 1)
		var armed atomic.Bool
		s.Intercept(p.a, func(_ context.Context, req proto.Message, do func() (proto.Message, error)) (proto.Message, error) {
			if !etcdfake.Writes(req) || !armed.Swap(false) {
				return do()
			}
			s.direct(p.a, kvtest.Put("a/junk", "v"))
			_, _ = do()
			return nil, etcdfake.ErrLost
		})
		c := p.open()
		synctest.Wait()
		armed.Store(true)
		_, err := c.Put(t.Context(), "a/k", "v")
		require.ErrorIs(t, err, metaetcd.ErrUnknownOutcome)
		require.ErrorContains(t, err, "metaetcd repair")
	})
}

// A clock that was rebuilt from a rolled-back member would allocate the lost write's
// revision again. Foreign writes to user keys do not affect it.
func TestRebuildingTheClockBesideDamage(t *testing.T) {
	for name, rebuilt := range map[string]bool{
		"delete": true, "restored": false, "restored with a bumped revision": false, "missing fence": false,
	} {
		t.Run(name, func(t *testing.T) {
			onSite(t, func(t *testing.T, s *site) {
				p := s.newPair("ours", 1)
				c := p.open()
				earlier := p.withHistory(c)
				last := s.put(c, "a/k", "last")
				synctest.Wait()
				harms[name].do(p, earlier)
				time.Sleep(5 * time.Second)
				p.coordinator.Wipe()
				s.Replace("ours-c0:2379", p.coordinator)
				time.Sleep(5 * time.Second) // The process rewrites the witnesses.

				if rebuilt {
					require.Greater(t, s.put(c, "b/k", "v"), last)
					p.requireAlone(p.observe(), harms[name])
					return
				}
				_, err := c.Put(s.within(5*time.Second), "b/k", "v")
				require.Error(t, err)
				_, err = metaetcd.New(s.within(5*time.Second), p.config())
				require.Error(t, err)
				found, err := clock.Inspect(t.Context(), p.coordinator.Client(nil), 0)
				require.NoError(t, err)
				require.Zero(t, found.Epoch)
			})
		})
	}
}

// A foreign write at any moment of New leaves the process running.
func TestForeignWriteDuringNew(t *testing.T) {
	for at, reached := int64(1), true; reached; at++ {
		onSite(t, func(t *testing.T, s *site) {
			p := s.newPair("ours", 1)
			require.NoError(t, p.open().Close())
			var requests atomic.Int64
			s.Intercept(p.a, func(_ context.Context, _ proto.Message, do func() (proto.Message, error)) (proto.Message, error) {
				if requests.Add(1) == at {
					s.direct(p.a, kvtest.Put("a/junk", "v"), kvtest.Delete("a/none", ""))
				}
				return do()
			})
			c := p.open()
			if reached = requests.Load() >= at; reached {
				time.Sleep(5 * time.Second)
				require.ErrorContains(t, c.Health(s.within(time.Second)), `"a/junk"`)
				s.put(c, "b/k", "v")
				s.requireValue(c, "b/k", "v")
			}
		})
	}
}

// Without a member whose records are in order there is no clock to open.
func TestNewFailsIfAllMembersHaveGoneBack(t *testing.T) {
	onSite(t, func(t *testing.T, s *site) {
		p := s.newPair("ours", 1)
		c := p.open()
		a, b := p.a.Save(), p.b.Save()
		s.put(c, "a/k", "v")
		s.put(c, "b/k", "v")
		require.NoError(t, c.Close())
		p.a.Restore(a)
		p.b.Restore(b)
		_, err := metaetcd.New(t.Context(), p.config())
		require.ErrorIs(t, err, metaetcd.ErrLostMember)
		require.ErrorContains(t, err, "metaetcd member replace a")
		require.ErrorContains(t, err, "metaetcd member replace b")
	})
}

// A move would copy what the other client has written.
func TestNoMoveBesideDamage(t *testing.T) {
	onSite(t, func(t *testing.T, s *site) {
		p := s.newPair("ours", 1)
		c := p.open()
		harms["delete"].do(p, p.withHistory(c))
		time.Sleep(5 * time.Second)
		untouched := s.untouched(s.start(3, "ours-d0"))
		err := c.AddMember(t.Context(), metaetcd.Member{Name: "d", Client: s.client("ours-d0")}, metaetcd.Rebalance{})
		require.ErrorContains(t, err, "metaetcd repair")
		untouched()
	})
}

// Replacing a coordinator that still runs loses no evidence, even without processes.
func TestWitnessesOutlastTheCoordinator(t *testing.T) {
	for name, replaced := range map[string]bool{"delete": true, "restored with a bumped revision": false} {
		t.Run(name, func(t *testing.T) {
			onSite(t, func(t *testing.T, s *site) {
				p := s.newPair("ours", 1)
				c := p.open()
				earlier := p.withHistory(c)
				require.NoError(t, c.Close())
				harms[name].do(p, earlier)
				s.start(101, "next")
				_, err := p.replaceCoordinator("next")
				if replaced {
					require.NoError(t, err)
				} else {
					require.ErrorContains(t, err, "metaetcd member replace a")
				}
				p.requireAlone(p.observe(), harms[name])
			})
		})
	}
}

// An operator restores the member after a foreign delete. A repair cannot help then.
func TestRestoreAfterForeignWrite(t *testing.T) {
	onSite(t, func(t *testing.T, s *site) {
		p := s.newPair("ours", 1)
		o := p.observe()
		earlier := p.withHistory(o.Client)
		for _, name := range []string{"delete", "restored"} {
			harms[name].do(p, earlier)
			time.Sleep(5 * time.Second)
			h := harms[name]
			require.ErrorContains(t, o.Health(s.within(time.Second)), h.texts[len(h.texts)-1])
			require.Equal(t, []string{"a " + string(h.kind)}, o.causes(t))
			require.Equal(t, h.kind, p.judge("a").Kind)
		}
	})
}

// The other members do not fill up beside a damaged one, which keeps the history that a
// repair needs.
func TestCompactionBesideDamage(t *testing.T) {
	for _, name := range []string{"delete", "empty"} {
		t.Run(name, func(t *testing.T) {
			onSite(t, func(t *testing.T, s *site) {
				p, h := s.newPair("ours", 1), harms[name]
				c := p.open()
				h.do(p, p.withHistory(c))
				time.Sleep(5 * time.Second)
				untouched := s.untouched(p.a)
				first, last := s.put(c, "b/k", "1"), s.put(c, "b/k", "2")
				s.put(c, "b/k", "3")
				_, err := c.Compact(t.Context(), last)
				require.ErrorIs(t, err, h.is)
				require.Positive(t, p.b.Compacted())
				for _, c := range []*metaetcd.Client{c, p.open()} {
					_, err = c.Get(t.Context(), "b/k", clientv3.WithRev(first))
					require.ErrorIs(t, err, rpctypes.ErrCompacted)
					s.requireValue(c, "b/k", "2", clientv3.WithRev(last))
				}
				untouched()
			})
		})
	}
}

// No stream follows a joining member. A copy that is deleted there after the mover has
// compared it would be lost with the purge.
func TestForeignDeleteOnJoiningMember(t *testing.T) {
	onSite(t, func(t *testing.T, s *site) {
		p, joining := s.newPair("ours", 1), s.start(3, "ours-d0")
		c := p.open()
		for i := range 20 {
			s.put(c, fmt.Sprint("k", i), "v")
		}
		// The first change of its topology record after the copies is the switch.
		var deleted atomic.Bool
		s.Intercept(joining, func(_ context.Context, req proto.Message, do func() (proto.Message, error)) (proto.Message, error) {
			txn, _ := req.(*pb.TxnRequest)
			copies := slices.DeleteFunc(joining.Keys(), func(key string) bool { return key[0] != 'k' })
			for _, op := range txn.GetSuccess() {
				if string(op.GetRequestPut().GetKey()) == format.KeyTopology && len(copies) > 0 && !deleted.Swap(true) {
					s.direct(joining, kvtest.Delete(copies[0], ""))
				}
			}
			return do()
		})
		added := metaetcd.Member{Name: "d", Client: s.client("ours-d0")}
		_ = c.AddMember(s.within(time.Minute), added, metaetcd.Rebalance{}) // It may end before the damage is found.
		require.True(t, deleted.Load())
		time.Sleep(5 * time.Second)
		require.ErrorContains(t, c.Health(s.within(time.Second)), "member d: it is damaged: another client has written")
	})
}

// A follower that lags may still show a starting process the strays of a move.
func TestStraysOnALaggingFollowerAreNoDamage(t *testing.T) {
	onSite(t, func(t *testing.T, s *site) {
		p := s.newPair("ours", 1)
		require.NoError(t, p.open().Close())
		stale := p.restored(p.a.Save())
		s.direct(stale, kvtest.Put("b/stray", format.Header{Stamp: 1, Create: 1}.Value(nil)))
		var lagging atomic.Bool
		lagging.Store(true)
		s.Intercept(p.a, func(ctx context.Context, req proto.Message, do func() (proto.Message, error)) (proto.Message, error) {
			if r, ok := req.(*pb.RangeRequest); ok && r.Serializable && r.Revision == 0 && lagging.Load() {
				return stale.Client(nil).Range(ctx, r)
			}
			return do()
		})
		o := p.observe()
		lagging.Store(false)
		s.put(o.Client, "a/k", "v")
		require.Empty(t, o.alarms())
	})
}

// Nothing that is part of normal operation counts as damage, for a process that runs
// meanwhile or for one that has only the witnesses from before.
func TestNoFalseAlarm(t *testing.T) {
	for name, event := range map[string]func(p *pair, c *metaetcd.Client){
		"restart": func(p *pair, _ *metaetcd.Client) { p.restartA(p.a) },
		"direct compaction": func(p *pair, _ *metaetcd.Client) {
			compactDirectly(p.t, p.a)
			p.restartA(p.a)
		},
		"a complete snapshot with a bumped revision": func(p *pair, _ *metaetcd.Client) {
			etcd := p.restored(p.a.Save())
			etcd.Bump(1_000_000)
			p.restartA(etcd)
		},
		"a lagging follower": func(p *pair, c *metaetcd.Client) {
			stale := p.restored(p.a.Save()).Client(nil)
			p.put(c, "a/k", "newer")
			p.Intercept(p.a, func(ctx context.Context, req proto.Message, do func() (proto.Message, error)) (proto.Message, error) {
				if r, ok := req.(*pb.RangeRequest); ok && r.Serializable && r.Revision == 0 {
					return stale.Range(ctx, r)
				}
				return do()
			})
			p.restartA(p.a)
		},
		"a wiped coordinator": func(p *pair, _ *metaetcd.Client) { p.coordinator.Wipe() },
		"a restart without the coordinator": func(p *pair, _ *metaetcd.Client) {
			p.coordinator.SetDown(true)
			p.restartA(p.a)
			time.Sleep(10 * time.Second)
			p.coordinator.SetDown(false)
		},
		"moves": func(p *pair, c *metaetcd.Client) {
			for i := range 20 {
				p.put(c, fmt.Sprint("k", i), "v")
			}
			p.start(3, "ours-d0")
			added := metaetcd.Member{Name: "d", Client: p.client("ours-d0")}
			require.NoError(p.t, c.AddMember(p.within(time.Minute), added, metaetcd.Rebalance{}))
			require.NoError(p.t, c.RemoveMember(p.within(time.Minute), "d", metaetcd.Rebalance{}))
		},
	} {
		t.Run(name, func(t *testing.T) {
			onSite(t, func(t *testing.T, s *site) {
				p := s.newPair("ours", 3)
				running := p.observe()
				p.withHistory(running.Client)
				time.Sleep(2 * time.Second)
				witnesses, err := s.client("ours-c0").Get(t.Context(), damage.Prefix, clientv3.WithPrefix())
				require.NoError(t, err)
				require.Len(t, witnesses.Kvs, 2)

				event(p, running.Client)
				lease, err := running.Grant(s.within(time.Minute), 60)
				require.NoError(t, err)
				_, err = running.Txn(s.within(time.Minute)).Then(
					clientv3.OpPut("a/k", "v", clientv3.WithLease(lease.ID)), clientv3.OpDelete("b/", clientv3.WithPrefix())).Commit()
				require.NoError(t, err)
				_, err = running.Revoke(s.within(time.Minute), lease.ID)
				require.NoError(t, err)
				s.awaitHealthy(running.Client)
				require.NoError(t, running.Close())
				require.Empty(t, running.alarms())

				// Processes of earlier releases raise no witness.
				for _, kv := range witnesses.Kvs {
					s.direct(p.coordinator, kvtest.Put(kv.Key, kv.Value))
				}
				require.Nil(t, p.judge("a"))
				later := p.observe()
				time.Sleep(5 * time.Second)
				require.NoError(t, later.Health(s.within(time.Minute)))
				require.Empty(t, later.alarms())
			})
		})
	}
}

// Witnesses allocate no stamp, leave a held clock held, and are written only when a
// member has changed.
func TestWitnessesLeaveTheClockAlone(t *testing.T) {
	onSite(t, func(t *testing.T, s *site) {
		p := s.newPair("ours", 1)
		holder, _ := p.open(), p.open()
		inspect := func() clock.Inspection {
			found, err := clock.Inspect(t.Context(), p.coordinator.Client(nil), 0)
			require.NoError(t, err)
			return found
		}
		witnesses := func() map[int]damage.Witness {
			time.Sleep(5 * time.Second)
			all, err := damage.ReadWitnesses(t.Context(), p.coordinator.Client(nil), inspect().Cluster)
			require.NoError(t, err)
			return all
		}
		var last int64
		for !inspect().Held {
			last = s.put(holder, "a/k", "v")
			time.Sleep(10 * time.Millisecond)
		}
		held := inspect()
		for range 100 {
			time.Sleep(30 * time.Millisecond)
			last++
			require.Equal(t, last, s.put(holder, "a/k", "v"))
			require.Equal(t, held, inspect())
		}
		idle := witnesses()
		require.Equal(t, last, idle[1].Highest)
		require.Equal(t, p.a.Revision(), idle[1].Revision)
		require.Equal(t, idle, witnesses())
	})
}
