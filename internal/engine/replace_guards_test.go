package engine_test

import (
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	"github.com/metaetcd/metaetcd"
	"github.com/metaetcd/metaetcd/internal/admin/replace"
	"github.com/metaetcd/metaetcd/internal/cluster/topology"
	"github.com/metaetcd/metaetcd/internal/format"
)

// moveToD returns the layout that takes "b/m/" from b to the new member d.
func (p *pair) moveToD() metaetcd.Layout {
	cfg := p.config()
	return metaetcd.Layout{
		Members:   []metaetcd.Member{{Name: "a"}, {Name: "b"}, {Name: "d", Client: p.client("joining")}},
		Sharding:  cfg.Sharding,
		Placement: append(cfg.Placement, metaetcd.Rule{Prefix: "b/m/", Members: []string{"d"}}),
	}
}

func TestReplaceRefusesAPredecessorOrACopy(t *testing.T) {
	onSite(t, func(t *testing.T, s *site) {
		p := s.newPair("ours", 1)
		c := p.open()
		p.lose("a")
		replacement := s.start(1, "new")
		p.replace(onto("a", "new"))
		s.start(1, "copy").Restore(replacement.Save())
		s.put(c, "a/k", "new")
		p.Replace(p.host("a")+":2379", p.a)
		for _, host := range []string{p.host("a"), "copy"} {
			r := onto("a", host)
			r.asIs = true
			_, err := p.tryReplace(s.within(time.Minute), r)
			require.ErrorIs(t, err, replace.ErrIntact)
		}
		s.requireValue(c, "a/k", "new")
	})
}

func TestReplaceKeepsTheOnlyCopiesOfMovedKeys(t *testing.T) {
	for _, wayOut := range []string{"force", "wipe the coordinator"} {
		t.Run(wayOut, func(t *testing.T) {
			onSite(t, func(t *testing.T, s *site) {
				p := s.newPair("ours", 1)
				c := p.open()
				s.put(c, "b/m/k", "saved")
				a, b := p.a.Save(), p.b.Save()
				s.start(3, "joining")
				require.NoError(t, c.Reshard(s.within(time.Minute), p.moveToD(), metaetcd.Rebalance{}))
				require.NoError(t, c.Close())
				p.restart("a", p.a, a)
				p.restart("b", p.b, b)
				s.Replace("joining:2379", nil)
				s.start(7, "new")
				r := replacing{
					targets: map[string]string{"a": p.host("a"), "b": p.host("b"), "d": "new"},
					keep:    []string{"a", "b"},
				}
				untouched := s.untouched(p.b)
				_, err := p.tryReplace(s.within(time.Minute), r)
				require.ErrorContains(t, err, `keys such as "b/m/k" belong to member d now`)
				untouched()

				if r.force = wayOut == "force"; r.force {
					run, err := replace.Prepare(s.within(time.Minute), p.replaceConfig(r))
					require.NoError(t, err)
					require.Equal(t, map[string]int{"b": 1}, run.Deletions)
					require.Equal(t, 1, p.replace(r).DeletedKeys)
					s.requireAbsent(p.open(), "b/m/k")
					return
				}
				p.wipeCoordinator()
				delete(r.targets, "d")
				p.replace(r)
				s.requireValue(p.open(), "b/m/k", "saved")
			})
		})
	}
}

// The command has died in its freeze, with an intent that the next must not finish.
func TestReplaceResumesOnlyWhatFits(t *testing.T) {
	backup := map[string]format.Header{"a/k": {Stamp: 2, Create: 2}}
	t.Run("another source", func(t *testing.T) {
		onSite(t, func(t *testing.T, s *site) {
			p := s.newPair("ours", 1)
			require.NoError(t, p.open().Close())
			p.lose("a")
			s.start(7, "new")
			r := onto("a", "new")
			require.True(t, p.killReplace(r, commitsTopology))
			r.backup = backup
			p.replace(r)
			s.requireValue(p.open(), "a/k", "restored")
		})
	})
	t.Run("another layout", func(t *testing.T) {
		onSite(t, func(t *testing.T, s *site) {
			p := s.newPair("ours", 1)
			s.start(3, "joining")
			var commits []*pb.TxnRequest
			ctx, option := s.killer(func(txn *pb.TxnRequest) bool {
				if commitsTopology(txn) {
					commits = append(commits, proto.CloneOf(txn))
				}
				return len(commits) == 2
			})
			cfg := p.configWith(option)
			cfg.Coordinator = s.clientWith(p.host("c"), option)
			mover := s.openWith(cfg)
			require.Error(t, mover.Reshard(ctx, p.moveToD(), metaetcd.Rebalance{}))
			require.NoError(t, mover.Close())
			p.lose("b")
			s.start(7, "new")

			// The switch arrives late, between the survey and the freeze.
			r, home := onto("b", "new"), pb.NewKVClient(s.client(p.host("a")).ActiveConnection())
			r.opts = []grpc.DialOption{onUnary(func(req proto.Message, send func() error) error {
				if txn, ok := req.(*pb.TxnRequest); ok && putsIn(txn)["\x00metaetcd/clock/ended"] != nil {
					_, _ = home.Txn(s.within(time.Minute), commits[1])
				}
				return send()
			})}
			_, err := p.tryReplace(s.within(time.Minute), r)
			require.ErrorIs(t, err, replace.ErrChanged)
			report := p.replace(onto("b", "new"))
			require.True(t, slices.Contains(report.Topology.Layout().Names(), "d"))
			s.requireWhole(report.Since, p.open())
		})
	})
}

// The coordinator's snapshot is of the members' epoch, and lacks a lease.
func TestReplaceBesideARestoredCoordinator(t *testing.T) {
	onSite(t, func(t *testing.T, s *site) {
		p := s.newPair("ours", 1)
		c := p.open()
		saved := p.coordinator.Save()
		lease := s.leasedKey(c)
		require.NoError(t, c.Close())
		p.wipeCoordinator()
		p.coordinator.Restore(saved)
		p.lose("a")
		s.start(7, "new")
		p.replace(onto("a", "new"))
		c = p.open()
		time.Sleep(5 * time.Second)
		s.requireAlive(c, lease)
	})
}

// The survivor changes while the target is being loaded.
func TestReplaceChecksSurvivorsBeforeItsFreeze(t *testing.T) {
	for _, change := range []string{"restored", "claimed"} {
		t.Run(change, func(t *testing.T) {
			onSite(t, func(t *testing.T, s *site) {
				p := s.newPair("ours", 1)
				c := p.open()
				saved := p.b.Save()
				s.put(c, "b/k", "v")
				require.NoError(t, c.Close())
				first, second := onto("a", p.host("a")), onto("b", p.host("b"))
				first.asIs, second.asIs = true, true
				other, err := replace.Prepare(s.within(time.Minute), p.replaceConfig(second))
				require.NoError(t, err)
				run, err := p.load(s.within(time.Minute), first)
				require.NoError(t, err)
				if change == "restored" {
					p.restart("b", p.b, saved)
				} else {
					require.NoError(t, other.Claim(s.within(time.Minute)))
				}
				defer s.untouched(p.b)()
				_, err = run.Commit(s.within(time.Minute), 0)
				require.ErrorIs(t, err, topology.ErrLostMember)
			})
		})
	}
}

func TestReplaceOneMemberAndKeepAnother(t *testing.T) {
	onSite(t, func(t *testing.T, s *site) {
		p := s.newPair("ours", 1)
		c := p.open()
		s.put(c, "b/k", "saved")
		saved := p.b.Save()
		s.put(c, "b/k", "later")
		last := s.put(c, "a/k", "lost")
		p.lose("a")
		p.restart("b", p.b, saved)
		s.start(7, "new")
		p.replace(replacing{targets: map[string]string{"a": "new", "b": p.host("b")}, keep: []string{"b"}})
		s.requireValue(c, "b/k", "saved")
		s.requireAbsent(c, "a/k")
		s.requireWhole(last, c)
	})
}

// Reading a target's keys takes longer the more it has, so the timeout does not limit that.
func TestReplaceTimesOutOnlyForUnavailableClusters(t *testing.T) {
	const timeout = 5 * time.Second
	onSite(t, func(t *testing.T, s *site) {
		p := s.newPair("ours", 1)
		c := p.open()
		saved := p.a.Save()
		s.put(c, "a/k", "lost")
		require.NoError(t, c.Close())
		p.restart("a", p.a, saved)
		r := onto("a", p.host("a"))
		r.asIs = true
		r.opts = []grpc.DialOption{onUnary(func(req proto.Message, send func() error) error {
			if scan, ok := req.(*pb.RangeRequest); ok && string(scan.Key) == format.FirstUserKey {
				time.Sleep(timeout + time.Second)
			}
			return send()
		})}
		cfg := p.replaceConfig(r)
		cfg.Timeout = timeout
		start := time.Now()
		_, err := replace.Prepare(s.within(time.Minute), cfg)
		require.NoError(t, err)
		require.Greater(t, time.Since(start), cfg.Timeout)

		p.lose("b")
		start = time.Now()
		_, err = replace.Prepare(s.within(time.Minute), cfg)
		require.ErrorContains(t, err, "member b")
		require.LessOrEqual(t, time.Since(start), 2*cfg.Timeout)
	})
}
