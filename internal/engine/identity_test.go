package engine_test

import (
	"context"
	"fmt"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/protobuf/proto"

	"github.com/metaetcd/metaetcd"
	"github.com/metaetcd/metaetcd/internal/bridge"
	"github.com/metaetcd/metaetcd/internal/testutil/etcdfake"
)

// site is a network of fake etcds whose addresses a test can repoint.
type site struct {
	etcdfake.Network
	t *testing.T
}

func onSite(t *testing.T, test func(t *testing.T, s *site)) {
	synctest.Test(t, func(t *testing.T) {
		s := &site{t: t}
		t.Cleanup(s.Close)
		test(t, s)
	})
}

// start starts an etcd with one server on each host.
func (s *site) start(clusterID uint64, hosts ...string) *etcdfake.Server {
	etcd := etcdfake.New(clusterID)
	etcd.SetVersion("3.7.0")
	for _, host := range hosts {
		s.Point(host+":2379", etcd)
	}
	return etcd
}

func (s *site) client(hosts ...string) *clientv3.Client {
	var endpoints []string
	for _, host := range hosts {
		endpoints = append(endpoints, "http://"+host+":2379")
	}
	cli, err := s.Client(endpoints...)
	require.NoError(s.t, err)
	s.t.Cleanup(func() { _ = cli.Close() })
	return cli
}

func (s *site) within(d time.Duration) context.Context {
	ctx, cancel := context.WithTimeout(s.t.Context(), d)
	s.t.Cleanup(cancel)
	return ctx
}

// pair is a meta cluster of the members a and b, which hold the keys below
// "a/" and "b/". All pairs have the same etcd cluster IDs.
type pair struct {
	*site
	name              string
	servers           int
	coordinator, a, b *etcdfake.Server
}

func (s *site) newPair(name string, servers int) *pair {
	p := &pair{site: s, name: name, servers: servers}
	p.coordinator, p.a, p.b = s.start(100, p.hosts("c")...), s.start(1, p.hosts("a")...), s.start(2, p.hosts("b")...)
	return p
}

// hosts returns names such as "ours-a0".
func (p *pair) hosts(cluster string) (hosts []string) {
	for i := range p.servers {
		hosts = append(hosts, fmt.Sprintf("%s-%s%d", p.name, cluster, i))
	}
	return hosts
}

func (p *pair) config() metaetcd.Config {
	return metaetcd.Config{
		Coordinator: p.client(p.hosts("c")...),
		Members: []metaetcd.Member{
			{Name: "a", Client: p.client(p.hosts("a")...)},
			{Name: "b", Client: p.client(p.hosts("b")...)},
		},
		Sharding:  metaetcd.Sharding{Slots: 8},
		Placement: []metaetcd.Rule{{Prefix: "a/", Members: []string{"a"}}, {Prefix: "b/", Members: []string{"b"}}},
		Dial: func(_ context.Context, m metaetcd.MemberInfo) (*clientv3.Client, error) {
			return p.Client(m.Endpoints...)
		},
	}
}

func (s *site) openWith(cfg metaetcd.Config) *metaetcd.Client {
	s.t.Helper()
	c, err := metaetcd.New(s.within(time.Minute), cfg)
	require.NoError(s.t, err)
	s.t.Cleanup(func() { assert.NoError(s.t, c.Close()) })
	return c
}

func (p *pair) open() *metaetcd.Client { return p.openWith(p.config()) }

// idlePair returns the pair "theirs", with some history and no process.
func (s *site) idlePair() *pair {
	const name = "theirs"
	p := s.newPair(name, 1)
	c := p.open()
	for range 20 {
		s.put(c, "a/k", name)
	}
	require.NoError(s.t, c.Close())
	return p
}

func (s *site) put(c *metaetcd.Client, key, value string) int64 {
	s.t.Helper()
	resp, err := c.Put(s.within(time.Minute), key, value)
	require.NoError(s.t, err)
	return resp.Header.Revision
}

func (s *site) requireValue(c *metaetcd.Client, key, want string, opts ...clientv3.OpOption) {
	s.t.Helper()
	resp, err := c.Get(s.within(time.Minute), key, opts...)
	require.NoError(s.t, err)
	require.Len(s.t, resp.Kvs, 1)
	require.Equal(s.t, want, string(resp.Kvs[0].Value))
}

// watch returns the responses to a watch of a prefix, except the first.
// clientv3's watcher cannot run in a synctest bubble.
func (s *site) watch(c *metaetcd.Client, prefix string, from int64) <-chan *pb.WatchResponse {
	var service watchRegistrar
	c.Register(&service)
	stream, err := bridge.WatchClient(service.WatchServer).Watch(s.within(time.Hour))
	require.NoError(s.t, err)
	create := &pb.WatchCreateRequest{Key: []byte(prefix), RangeEnd: []byte(clientv3.GetPrefixRangeEnd(prefix)), StartRevision: from}
	require.NoError(s.t, stream.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: create}}))
	responses := make(chan *pb.WatchResponse, 1000)
	go func() {
		defer close(responses)
		for resp, err := stream.Recv(); err == nil; resp, err = stream.Recv() {
			if !resp.Created {
				responses <- resp
			}
		}
	}()
	return responses
}

func (s *site) awaitHealthy(c *metaetcd.Client) {
	s.t.Helper()
	require.Eventually(s.t, func() bool { return c.Health(s.within(time.Second)) == nil }, time.Minute, time.Second)
}

// untouched returns a check that an etcd has been neither written nor compacted.
func (s *site) untouched(etcd *etcdfake.Server) func() {
	rev, compacted := etcd.Revision(), etcd.Compacted()
	return func() {
		s.t.Helper()
		require.Equal(s.t, rev, etcd.Revision(), "the wrong etcd was written")
		require.Equal(s.t, compacted, etcd.Compacted(), "the wrong etcd was compacted")
	}
}

// A member whose address leads to another etcd is unavailable, and says why,
// until the address is right. The connection to the wrong etcd never breaks.
func TestWrongEtcdAtMembersAddress(t *testing.T) {
	for name, c := range map[string]struct {
		etcd    func(s *site, ours *pair) *etcdfake.Server
		kind    error
		finding string
	}{
		"the same member of another meta cluster": {
			func(s *site, _ *pair) *etcdfake.Server { return s.idlePair().a },
			metaetcd.ErrForeignMember, `is the member "a" of another meta cluster`,
		},
		"another member": {
			func(_ *site, ours *pair) *etcdfake.Server { return ours.b },
			metaetcd.ErrSwappedMember, `is the member "b"`,
		},
		"an empty etcd with the same cluster ID": {
			func(s *site, _ *pair) *etcdfake.Server { return s.start(1) },
			metaetcd.ErrLostMember, "is the etcd cluster 1, which has no topology record",
		},
	} {
		t.Run(name, func(t *testing.T) {
			onSite(t, func(t *testing.T, s *site) {
				ours := s.newPair("ours", 1)
				cli, wrong := ours.open(), c.etcd(s, ours)
				first := s.put(cli, "a/k", "1")
				last := s.put(cli, "a/k", "2")
				events := s.watch(cli, "a/", last+1)
				untouched := s.untouched(wrong)

				s.Replace("ours-a0:2379", wrong)
				requireNamed := func(_ any, err error) {
					t.Helper()
					require.ErrorIs(t, err, c.kind)
					require.ErrorContains(t, err, "member a: http://ours-a0:2379 "+c.finding)
				}
				requireNamed(cli.Put(s.within(5*time.Second), "a/lost", "v"))
				requireNamed(cli.Get(s.within(5*time.Second), "a/k"))
				requireNamed(cli.Get(s.within(5*time.Second), "a/k", clientv3.WithSerializable()))
				requireNamed(cli.Get(s.within(5*time.Second), "a/", clientv3.WithPrefix(), clientv3.WithRev(first)))
				requireNamed(cli.Compact(s.within(5*time.Second), last, clientv3.WithCompactPhysical()))
				health := cli.Health(s.within(5 * time.Second))
				requireNamed(nil, health)
				require.NotErrorIs(t, health, metaetcd.ErrWrongEndpoint, "that is only a warning")
				require.Empty(t, events)
				s.put(cli, "b/k", "v")
				s.requireValue(cli, "b/k", "v")
				_, err := cli.Grant(s.within(time.Minute), 60)
				require.NoError(t, err)
				require.Nil(t, wrong.Get("a/lost"))
				if wrong != ours.b {
					untouched()
				}

				s.Point("ours-a0:2379", ours.a)
				s.put(cli, "a/k", "3")
				s.requireValue(cli, "a/k", "3")
				require.Equal(t, "3", string((<-events).Events[0].Kv.Value))
				s.awaitHealthy(cli)
			})
		})
	}
}

// An etcd with other users does not even say who it is. The process leaves it
// all the same, although the connection never breaks.
func TestWrongEtcdThatRejectsTheUser(t *testing.T) {
	onSite(t, func(t *testing.T, s *site) {
		ours, wrong := s.newPair("ours", 1), s.start(1)
		s.Intercept(wrong, func(context.Context, proto.Message, func() (proto.Message, error)) (proto.Message, error) {
			return nil, rpctypes.ErrGRPCPermissionDenied
		})
		cli := ours.open()
		s.put(cli, "a/k", "1")
		s.Replace("ours-a0:2379", wrong)
		_, err := cli.Get(s.within(5*time.Second), "a/k")
		require.Error(t, err)
		require.ErrorIs(t, cli.Health(s.within(5*time.Second)), rpctypes.ErrPermissionDenied)

		s.Point("ours-a0:2379", ours.a)
		s.awaitHealthy(cli)
		s.put(cli, "a/k", "2")
		s.requireValue(cli, "a/k", "2")
	})
}

// Behind a proxy that speaks gRPC, the server can change while the connection
// stays. The member's stream breaks then.
func TestServerChangesWithinAConnection(t *testing.T) {
	onSite(t, func(t *testing.T, s *site) {
		ours, theirs := s.newPair("ours", 1), s.idlePair()
		cli := ours.open()
		s.put(cli, "a/k", "ours")
		ours.a.SetDown(true)
		synctest.Wait()
		ours.a.Restore(theirs.a.Save())
		untouched := s.untouched(ours.a)
		ours.a.SetDown(false)
		_, err := cli.Put(s.within(5*time.Second), "a/k", "lost")
		require.ErrorIs(t, err, metaetcd.ErrForeignMember)
		_, err = cli.Get(s.within(5*time.Second), "a/k")
		require.ErrorIs(t, err, metaetcd.ErrForeignMember)
		untouched()
	})
}

// With one wrong server of three, on a member or on the coordinator, requests
// go to the other two. That includes those of a process that starts meanwhile,
// and of a move.
func TestOneWrongServerOfThree(t *testing.T) {
	onSite(t, func(t *testing.T, s *site) {
		ours, theirs := s.newPair("ours", 3), s.idlePair()
		cli := ours.open()
		memberUntouched, coordinatorUntouched := s.untouched(theirs.a), s.untouched(theirs.coordinator)
		events := s.watch(cli, "a/k", 1)
		s.Replace("ours-a1:2379", theirs.a)
		work := func(c *metaetcd.Client) {
			for i := range 10 {
				value := fmt.Sprint(i)
				lease, err := c.Grant(s.within(time.Minute), 60)
				require.NoError(t, err)
				put, err := c.Put(s.within(time.Minute), "a/k", value, clientv3.WithLease(lease.ID))
				require.NoError(t, err)
				require.Equal(t, value, string((<-events).Events[0].Kv.Value))
				s.requireValue(c, "a/", value, clientv3.WithPrefix())
				_, err = c.KeepAliveOnce(s.within(time.Minute), lease.ID)
				require.NoError(t, err)
				_, err = c.Compact(s.within(time.Minute), put.Header.Revision)
				require.NoError(t, err)
				time.Sleep(300 * time.Millisecond) // so that refusals expire meanwhile
			}
		}
		work(cli)
		work(ours.open())
		s.Replace("ours-c2:2379", theirs.coordinator)
		work(cli)
		s.start(3, "ours-d0")
		require.NoError(t, cli.AddMember(s.within(time.Minute), metaetcd.Member{Name: "d", Client: s.client("ours-d0")}, metaetcd.Rebalance{}))
		work(cli)

		memberUntouched()
		coordinatorUntouched()
		timers, err := s.client("theirs-c0").Leases(t.Context())
		require.NoError(t, err)
		require.Empty(t, timers.Leases)
		err = cli.Health(s.within(time.Minute))
		require.ErrorIs(t, err, metaetcd.ErrWrongEndpoint)
		require.ErrorContains(t, err, `member a: http://ours-a1:2379 is the member "a" of another meta cluster`)
		require.ErrorContains(t, err, "coordinator: http://ours-c2:2379 is the coordinator of another meta cluster")

		s.Point("ours-a1:2379", ours.a)
		s.Point("ours-c2:2379", ours.coordinator)
		s.awaitHealthy(cli)
	})
}

// The wrong coordinator gets no clock, lease or registration, even if it is
// empty or has the same cluster ID.
func TestWrongEtcdAtCoordinatorsAddress(t *testing.T) {
	onSite(t, func(t *testing.T, s *site) {
		ours, theirs, empty := s.newPair("ours", 1), s.idlePair(), s.start(7, "empty")
		cli := ours.open()
		lease, err := cli.Grant(t.Context(), 60)
		require.NoError(t, err)
		for _, c := range []struct {
			etcd *etcdfake.Server
			as   any
		}{
			{empty, new(*metaetcd.WrongCoordinatorError)},
			{theirs.coordinator, new(*metaetcd.ForeignCoordinatorError)},
		} {
			untouched := s.untouched(c.etcd)
			s.Replace("ours-c0:2379", c.etcd)
			synctest.Wait() // Until gRPC sees the old connection close, calls get that connection's refusal.
			_, err = cli.Revision(s.within(time.Minute))
			require.ErrorAs(t, err, c.as)
			require.ErrorContains(t, err, "http://ours-c0:2379")
			_, err = cli.Grant(s.within(time.Minute), 60)
			require.ErrorAs(t, err, c.as)
			untouched()
		}
		s.Point("ours-c0:2379", ours.coordinator)
		s.awaitHealthy(cli)
		_, err = cli.Put(s.within(time.Minute), "a/k", "v", clientv3.WithLease(lease.ID))
		require.NoError(t, err)
	})
}

// A wrong address does not stop a process that checks its members again: one
// that was down at the start, or all after a change of the topology.
func TestWrongAddressStopsNoProcess(t *testing.T) {
	onSite(t, func(t *testing.T, s *site) {
		ours, theirs := s.newPair("ours", 1), s.idlePair()
		s.Point("direct-a:2379", ours.a)
		direct := ours.config()
		direct.Members[0].Client = s.client("direct-a")
		mover, untouched := s.openWith(direct), s.untouched(theirs.a)
		s.put(mover, "a/k", "v")

		s.Replace("ours-a0:2379", nil)
		cli := ours.open()
		s.Point("ours-a0:2379", theirs.a)
		require.ErrorIs(t, cli.Health(s.within(time.Minute)), metaetcd.ErrForeignMember)
		s.start(3, "ours-d0")
		require.NoError(t, mover.AddMember(s.within(time.Minute), metaetcd.Member{Name: "d", Client: s.client("ours-d0")}, metaetcd.Rebalance{}))
		s.put(cli, "b/k", "v")
		require.ErrorIs(t, cli.Health(s.within(time.Minute)), metaetcd.ErrForeignMember)
		untouched()

		s.Point("ours-a0:2379", ours.a)
		s.requireValue(cli, "a/k", "v")
	})
}

// A process is cut off while its member is retired, wiped, and added again
// under another name. Its watch must not take the new member's log for the old
// one's.
func TestRetiredEtcdReturnsUnderAnotherName(t *testing.T) {
	onSite(t, func(t *testing.T, s *site) {
		coordinator, old, other := s.start(100, "c", "far-c"), s.start(1, "a", "far-a"), s.start(2, "b", "far-b")
		open := func(prefix string) *metaetcd.Client {
			return s.openWith(metaetcd.Config{
				Coordinator: s.client(prefix + "c"),
				Members:     []metaetcd.Member{{Name: "a", Client: s.client(prefix + "a")}, {Name: "b", Client: s.client(prefix + "b")}},
				Sharding:    metaetcd.Sharding{Slots: 8},
				Dial: func(_ context.Context, m metaetcd.MemberInfo) (*clientv3.Client, error) {
					return s.Client(m.Endpoints...)
				},
			})
		}
		mover, sleeper := open(""), open("far-")
		next := s.put(mover, "k", "v")
		events := s.watch(sleeper, "k", next)
		require.Len(t, (<-events).Events, 1)
		for _, host := range []string{"far-c", "far-a", "far-b"} {
			s.Replace(host+":2379", nil)
		}
		registrations, err := s.client("c").Leases(t.Context())
		require.NoError(t, err)
		for _, lease := range registrations.Leases { // the fake lets none expire
			_, err = s.client("c").Revoke(t.Context(), lease.ID)
			require.NoError(t, err)
		}
		var missed []int64
		write := func() {
			for i := range 100 {
				missed = append(missed, s.put(mover, fmt.Sprint("k", i), "v"))
			}
		}
		write()
		require.NoError(t, mover.RemoveMember(s.within(time.Minute), "a", metaetcd.Rebalance{}))
		old.Wipe()
		s.Replace("a:2379", old)
		require.NoError(t, mover.AddMember(s.within(time.Minute), metaetcd.Member{Name: "new", Client: s.client("a")}, metaetcd.Rebalance{}))
		write()
		write()

		for host, etcd := range map[string]*etcdfake.Server{"far-c": coordinator, "far-a": old, "far-b": other} {
			s.Point(host+":2379", etcd)
		}
		s.requireValue(sleeper, "k", "v")
		time.Sleep(time.Minute)
		_, err = mover.Compact(s.within(time.Minute), missed[len(missed)-1])
		require.NoError(t, err)
		for timeout := time.After(time.Minute); ; {
			select {
			case resp := <-events:
				if resp.Canceled {
					require.NotZero(t, resp.CompactRevision)
					return
				}
				for _, e := range resp.Events {
					require.Equal(t, missed[0], e.Kv.ModRevision, "the watch has skipped revisions")
					missed = missed[1:]
				}
			case <-timeout:
				t.Fatal("the watch has not ended")
			}
		}
	})
}

// A meta cluster is created on one etcd for each member, even if a member's
// endpoints lead to two.
func TestCreationStaysOnOneEtcd(t *testing.T) {
	onSite(t, func(t *testing.T, s *site) {
		ours := s.newPair("ours", 3)
		stranger := s.start(9, "ours-a1")
		cli := ours.open()
		s.put(cli, "a/k", "v")
		require.NotEqual(t, len(ours.a.Keys()) == 0, len(stranger.Keys()) == 0)
		err := cli.Health(s.within(time.Minute))
		require.ErrorIs(t, err, metaetcd.ErrWrongEndpoint)
		require.ErrorContains(t, err, "has no topology record")
	})
}
