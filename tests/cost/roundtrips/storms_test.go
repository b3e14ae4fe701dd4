package roundtrips

import (
	"context"
	"fmt"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/metaetcd/metaetcd"
	"github.com/metaetcd/metaetcd/internal/etcd/wire"
	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/testutil/seed"
	"github.com/metaetcd/metaetcd/internal/testutil/tier"
	"github.com/metaetcd/metaetcd/tests/internal/simnet"
)

// newBareWorld returns a coordinator and one member, without any process.
func newBareWorld(t *testing.T) *world {
	t.Cleanup(func() { time.Sleep(time.Minute) }) // lets sleeping goroutines end
	w := &world{t: t, ctx: t.Context(), random: seed.Rand(t)}
	w.coordinator = simnet.StartEtcd(t, "coordinator")
	w.members = []*simnet.Etcd{simnet.StartEtcd(t, "m0")}
	return w
}

// configWith returns the configuration of a process that has so many endpoints of each cluster.
func (w *world) configWith(endpoints int, password simnet.PasswordUse) metaetcd.Config {
	return w.configOver(w.route(endpoints, password))
}

func (w *world) route(endpoints int, password simnet.PasswordUse) simnet.Route {
	return simnet.Route{RoundTrip: simnet.RoundTrip, Endpoints: endpoints, Process: new(simnet.Link), Random: w.random, Password: password}
}

func (w *world) configOver(way simnet.Route) metaetcd.Config {
	cfg := metaetcd.Config{Coordinator: w.coordinator.DialOver(w.t, way)}
	for _, m := range w.members {
		cfg.Members = append(cfg.Members, metaetcd.Member{Name: m.Config().Name, Client: m.DialOver(w.t, way)})
	}
	return cfg
}

func (w *world) openWith(endpoints int, password simnet.PasswordUse) *metaetcd.Client {
	return w.openOver(w.route(endpoints, password))
}

func (w *world) openOver(way simnet.Route) *metaetcd.Client {
	c, err := metaetcd.New(w.ctx, w.configOver(way))
	w.must(err)
	w.t.Cleanup(func() { c.Close() })
	return c
}

func (w *world) grantMany(c *metaetcd.Client, n int, ttl int64) []clientv3.LeaseID {
	ids := make([]clientv3.LeaseID, n)
	simnet.AtOnce(n, func(i int) {
		lease, err := c.Grant(w.ctx, ttl)
		w.must(err)
		ids[i] = lease.ID
	})
	return ids
}

func (w *world) renewAll(c *metaetcd.Client, ids []clientv3.LeaseID) {
	ctx, cancel := context.WithTimeout(w.ctx, 30*time.Second)
	defer cancel()
	var lost atomic.Int64
	simnet.AtOnce(len(ids), func(i int) {
		if _, err := c.KeepAliveOnce(ctx, ids[i]); err != nil {
			lost.Add(1)
		}
	})
	require.Zero(w.t, lost.Load(), "leases that were not renewed")
}

// growth returns by how much a counter grows while f runs.
func growth(counter *atomic.Int64, f func()) int64 {
	before := counter.Load()
	f()
	return counter.Load() - before
}

// withPasswords runs a test for each kind of client that has a password, with one and three endpoints.
func withPasswords(t *testing.T, test func(w *world, endpoints int, password simnet.PasswordUse)) {
	for _, password := range []simnet.PasswordUse{simnet.BorrowedPassword, simnet.WrappedPassword, simnet.ConnectPassword} {
		for _, endpoints := range []int{1, 3} {
			t.Run(fmt.Sprint(password, ", ", endpoints, " endpoints"), func(t *testing.T) {
				synctest.Test(t, func(t *testing.T) { test(newBareWorld(t), endpoints, password) })
			})
		}
	}
}

// A process renews leases on 32 streams, and on one more for each lease that is new to it.
func TestKeepAlivesShareTheirLogins(t *testing.T) {
	tier.Set(t, tier.CI)
	withPasswords(t, func(w *world, endpoints int, password simnet.PasswordUse) {
		granter, other := w.openWith(endpoints, password), w.openWith(endpoints, password)
		ids := w.grantMany(granter, 100, 5)
		time.Sleep(time.Second)
		for _, c := range []*metaetcd.Client{granter, other} {
			logins := growth(&w.coordinator.Logins, func() { w.renewAll(c, ids) })
			w.t.Logf("%d logins for %d leases", logins, len(ids))
			require.LessOrEqual(w.t, logins, int64(4))
		}
	})
}

// Each server gets one copy of a late keep-alive, however late, and no copy logs in.
func TestSlowKeepAlivesCauseNoStorm(t *testing.T) {
	tier.Set(t, tier.CI)
	withPasswords(t, func(w *world, endpoints int, password simnet.PasswordUse) {
		c := w.openWith(endpoints, password)
		ids := w.grantMany(c, 1, 600)
		for _, delay := range []time.Duration{time.Second, 2 * time.Second, 4 * time.Second} {
			w.coordinator.RenewalDelay.Store(int64(delay))
			var logins int64
			copies := growth(&w.coordinator.Renewals, func() {
				logins = growth(&w.coordinator.Logins, func() { w.renewAll(c, ids) })
			})
			w.t.Logf("after %v: %d keep-alives, %d logins", delay, copies, logins)
			require.LessOrEqual(w.t, copies, int64(1+endpoints))
			require.LessOrEqual(w.t, logins, int64(3), "The registration logs in every 2.5 s.")
		}
	})
}

// The replay of a transaction whose manifest is ambiguous opens a stream to the member, whose login
// waits for the disk. The manifest has only a prefix of the long key, which the delete may cover.
func TestSlowLoginsCauseNoStorm(t *testing.T) {
	tier.Set(t, tier.CI)
	withPasswords(t, func(w *world, endpoints int, password simnet.PasswordUse) {
		long := strings.Repeat("/", format.MaxName)
		ops := []clientv3.Op{clientv3.OpPut(long+"k", "v"), clientv3.OpDelete(long+"a", clientv3.WithPrefix())}
		put, err := w.openWith(endpoints, simnet.NoPassword).Txn(w.ctx).Then(ops...).Commit()
		w.must(err)
		loginsForReplay := func(commit time.Duration) int64 {
			c, member := w.openWith(endpoints, password), w.members[0]
			time.Sleep(time.Second) // Otherwise the stream could share a login of the opening process.
			member.SetCommit(commit)
			defer member.SetCommit(0)
			return growth(&member.Logins, func() {
				w.must(simnet.AwaitEvent(c.Watch(w.ctx, "/", clientv3.WithPrefix(), clientv3.WithRev(put.Header.Revision)), put.Header.Revision))
			})
		}
		fast, slow := loginsForReplay(0), loginsForReplay(simnet.SlowCommit)
		w.t.Logf("%d logins, and %d on a slow disk", fast, slow)
		require.Positive(w.t, fast)
		require.LessOrEqual(w.t, slow, 2*fast, "A login that takes longer than an election gets one copy.")
	})
}

// clientv3 logs in for each call that a server has rejected for its token.
func TestAnExpiredTokenIsReplacedOnce(t *testing.T) {
	tier.Set(t, tier.CI)
	synctest.Test(t, func(t *testing.T) {
		w := newBareWorld(t)
		c, member := w.openWith(3, simnet.ConnectPassword), w.members[0]
		member.ExpireTokens()
		member.CommitTrips.Store(int64(time.Second / simnet.RoundTrip)) // A slow login must not be taken for a hung server.
		logins := growth(&member.Logins, func() {
			simnet.AtOnce(50, func(i int) {
				time.Sleep(time.Duration(i) * simnet.RoundTrip)
				_, err := c.Get(w.ctx, fmt.Sprint("/", i, "/"), clientv3.WithPrefix())
				assert.NoError(t, err)
			})
		})
		require.Positive(t, logins)
		require.LessOrEqual(t, logins, int64(2), "The rejection of a call may arrive just after the first login has ended.")
	})
}

// All calls of a client would wait for the lost login, for longer than a short lease lives.
func TestALostLoginIsRepeatedAfterAnElection(t *testing.T) {
	tier.Set(t, tier.CI)
	synctest.Test(t, func(t *testing.T) {
		w := newBareWorld(t)
		for _, endpoints := range []int{1, 3} {
			cli := w.configWith(endpoints, simnet.ConnectPassword).Coordinator
			w.coordinator.LosesLogin.Store(true)
			began := time.Now()
			_, err := cli.Authenticate(w.ctx, cli.Username, cli.Password)
			require.NoError(t, err)
			require.Less(t, time.Since(began), 3*time.Second)
		}
	})
}

// The clock leaves a hung server, although the client has no keep-alive that would drop it.
func TestTheClockAvoidsAHungServer(t *testing.T) {
	tier.Set(t, tier.CI)
	synctest.Test(t, func(t *testing.T) {
		w := newBareWorld(t)
		processes := []*metaetcd.Client{w.openWith(3, simnet.NoPassword), w.openWith(3, simnet.NoPassword)} // One alone would hold the clock.
		time.Sleep(time.Second)
		hung := &w.coordinator.Endpoints[w.random.IntN(3)]
		hung.Hang()
		defer hung.Repair()
		const workers, rounds = 4, 100
		checkDetours := w.coordinator.ExpectDetours(workers)
		var late atomic.Int64
		simnet.AtOnce(workers, func(worker int) {
			for range rounds {
				for _, op := range []clientv3.Op{clientv3.OpPut(fmt.Sprint("/k/", worker), "v"), clientv3.OpGet("/k/", clientv3.WithPrefix())} {
					began := time.Now()
					_, err := processes[worker%2].Do(w.ctx, op)
					assert.NoError(t, err)
					assert.Less(t, time.Since(began), time.Second)
					if time.Since(began) > 20*simnet.RoundTrip {
						late.Add(1)
					}
				}
			}
		})
		t.Logf("%d of %d requests were late, and a client has lost %d writes", late.Load(), 2*workers*rounds, checkDetours())
		require.Less(t, late.Load(), int64(2*workers*rounds/10))
	})
}

// A stream must leave a hung proxy, although its server responds through the other endpoints.
func TestAStreamLeavesAHungProxy(t *testing.T) {
	tier.Set(t, tier.CI)
	synctest.Test(t, func(t *testing.T) {
		w := newBareWorld(t)
		w.members[0].UseProxies()
		c, writer := w.openWith(3, simnet.NoPassword), w.openWith(3, simnet.NoPassword)
		for i := range w.members[0].Endpoints { // One of them has the stream.
			proxy := &w.members[0].Endpoints[i]
			proxy.Hang()
			_, err := writer.Put(w.ctx, "/k", "v")
			w.must(err)
			began := time.Now()
			_, err = c.Get(w.ctx, "/", clientv3.WithPrefix())
			proxy.Repair()
			w.must(err)
			require.Less(t, time.Since(began), simnet.HungServerDelay)
			time.Sleep(15 * time.Second) // until the detours have ended
		}
	})
}

// The round robin alone would send some reads to the hung server several times in a row.
func TestTheCopyOfAReadGoesToAnotherServer(t *testing.T) {
	tier.Set(t, tier.CI)
	synctest.Test(t, func(t *testing.T) {
		w := newBareWorld(t)
		kv := wire.KV(w.configWith(3, simnet.NoPassword).Coordinator)
		read := func(int) {
			began := time.Now()
			_, err := kv.Range(w.ctx, &pb.RangeRequest{Key: []byte("k")})
			assert.NoError(t, err)
			assert.Less(t, time.Since(began), 200*time.Millisecond, "longer than two hedge delays")
		}
		simnet.AtOnce(10, read)
		hung := &w.coordinator.Endpoints[0]
		hung.Hang()
		defer hung.Repair()
		simnet.AtOnce(300, func(i int) {
			time.Sleep(time.Duration(w.random.Int64N(int64(300 * time.Millisecond))))
			read(i)
		})
	})
}
