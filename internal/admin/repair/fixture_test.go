package repair_test

import (
	"context"
	"fmt"
	"os"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"go.uber.org/zap/zaptest"

	"github.com/metaetcd/metaetcd"
	"github.com/metaetcd/metaetcd/internal/admin/repair"
	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/testutil/etcdfake"
)

// network delays every request a little, so that requests overtake each other.
func network(t *testing.T) etcdfake.Interceptor {
	return etcdfake.Faults{MaxDelay: 2 * time.Millisecond}.Interceptor(t)
}

// world is a meta cluster of fake etcds, in a synctest bubble. Member a is the home
// and has the keys below "a/". Member b has those below "b/". The etcd c is spare.
type world struct {
	t           *testing.T
	coordinator *etcdfake.Server
	etcds       map[string]*etcdfake.Server
}

func inWorld(t *testing.T, test func(*testing.T, *world)) {
	t.Helper()
	synctest.Test(t, func(t *testing.T) {
		w := &world{t: t, coordinator: etcdfake.New(100), etcds: map[string]*etcdfake.Server{}}
		for i, name := range []string{"a", "b", "c"} {
			w.etcds[name] = etcdfake.New(uint64(i + 1))
			w.etcds[name].SetVersion("3.7.0")
		}
		test(t, w)
	})
}

// bounded returns a context for one step, so that a fault fails the test rather
// than hangs it.
func (w *world) bounded() context.Context {
	ctx, cancel := context.WithTimeout(w.t.Context(), time.Minute)
	w.t.Cleanup(cancel)
	return ctx
}

func (w *world) dial(s *etcdfake.Server, via etcdfake.Interceptor) *clientv3.Client {
	cli, stop, err := s.Dial(via)
	assert.NoError(w.t, err)
	w.t.Cleanup(stop)
	return cli
}

func (w *world) logger() *zap.Logger {
	if os.Getenv("METAETCD_LOG") == "" {
		return zap.NewNop()
	}
	return zaptest.NewLogger(w.t)
}

// layout places the keys below "b/" on the last of the members.
func (w *world) layout(names ...string) metaetcd.Layout {
	l := metaetcd.Layout{Sharding: metaetcd.Sharding{Slots: 16}, Placement: []metaetcd.Rule{
		{Prefix: "a/", Members: []string{"a"}}, {Prefix: "b/", Members: names[len(names)-1:]},
	}}
	for _, name := range names {
		l.Members = append(l.Members, metaetcd.Member{Name: name, Client: w.dial(w.etcds[name], network(w.t))})
	}
	return l
}

// process is a client whose failed requests fail the test.
type process struct {
	*metaetcd.Client
	w *world
}

func (w *world) open() process {
	w.t.Helper()
	l := w.layout("a", "b")
	cli, err := metaetcd.New(w.bounded(), metaetcd.Config{
		Coordinator: w.dial(w.coordinator, network(w.t)),
		Members:     l.Members,
		Sharding:    l.Sharding,
		Placement:   l.Placement,
		Logger:      w.logger(),
		Dial: func(_ context.Context, m metaetcd.MemberInfo) (*clientv3.Client, error) {
			return w.dial(w.etcds[m.Name], network(w.t)), nil
		},
	})
	require.NoError(w.t, err)
	w.t.Cleanup(func() { assert.NoError(w.t, cli.Close()) })
	return process{cli, w}
}

func (p process) put(key, value string, opts ...clientv3.OpOption) {
	p.w.t.Helper()
	_, err := p.Put(p.w.bounded(), key, value, opts...)
	require.NoError(p.w.t, err)
}

// list returns the keys with a prefix, with all that users see of them.
func (p process) list(prefix string) (all []string) {
	p.w.t.Helper()
	resp, err := p.Get(p.w.bounded(), prefix, clientv3.WithPrefix())
	require.NoError(p.w.t, err)
	for _, kv := range resp.Kvs {
		all = append(all, fmt.Sprintf("%s=%s create %d mod %d version %d lease %d",
			kv.Key, kv.Value, kv.CreateRevision, kv.ModRevision, kv.Version, kv.Lease))
	}
	return all
}

// requireWorks checks that p finds both members healthy, and can write to them.
func (p process) requireWorks() {
	p.w.t.Helper()
	ctx := p.w.bounded()
	_, err := p.Txn(ctx).Then(clientv3.OpPut("a/~", "v"), clientv3.OpPut("b/~", "v")).Commit()
	require.NoError(p.w.t, err)
	_, err = p.Txn(ctx).Then(clientv3.OpDelete("a/~"), clientv3.OpDelete("b/~")).Commit()
	require.NoError(p.w.t, err)
	require.NoError(p.w.t, p.Health(ctx))
}

// keepWriting makes each process put a key every few milliseconds. No put may fail.
// stop returns the longest that one has taken.
func (w *world) keepWriting(prefix string, processes ...process) (stop func() time.Duration) {
	var stopped atomic.Bool
	var writers sync.WaitGroup
	longest := make([]time.Duration, len(processes))
	for i, p := range processes {
		writers.Go(func() {
			for ; !stopped.Load(); time.Sleep(50 * time.Millisecond) {
				began := time.Now()
				_, err := p.Put(w.bounded(), fmt.Sprint(prefix, i), "v")
				assert.NoError(w.t, err)
				longest[i] = max(longest[i], time.Since(began))
			}
		})
	}
	stop = func() (took time.Duration) {
		stopped.Store(true)
		writers.Wait()
		for _, d := range longest {
			took = max(took, d)
		}
		return took
	}
	w.t.Cleanup(func() { stop() })
	return stop
}

// direct is another client of a member.
type direct struct {
	w  *world
	kv pb.KVClient
}

func (w *world) direct(name string) direct { return direct{w, w.etcds[name].Client(nil)} }

func (d direct) put(key, value string) { d.putWithLease(key, []byte(value), 0) }

func (d direct) putWithLease(key string, value []byte, lease int64) {
	_, err := d.kv.Put(d.w.t.Context(), &pb.PutRequest{Key: []byte(key), Value: value, Lease: lease})
	assert.NoError(d.w.t, err)
}

func (d direct) delete(key, end string) {
	_, err := d.kv.DeleteRange(d.w.t.Context(), &pb.DeleteRangeRequest{Key: []byte(key), RangeEnd: []byte(end)})
	assert.NoError(d.w.t, err)
}

func (w *world) compactB() {
	_, err := w.direct("b").kv.Compact(w.t.Context(), &pb.CompactionRequest{Revision: w.etcds["b"].Revision()})
	require.NoError(w.t, err)
}

// topology returns the latest record that any etcd has.
func (w *world) topology() (latest format.TopologyRecord) {
	for _, s := range w.etcds {
		t, err := format.ParseTopology(s.Get(format.KeyTopology))
		if err == nil && (latest.Format == 0 || t.Version() > latest.Version()) {
			latest = t
		}
	}
	return latest
}

// config returns the configuration of a command whose KV requests pass through via.
func (w *world) config(via etcdfake.Interceptor) repair.Config {
	coordinator, clients := w.dial(w.coordinator, via), map[string]*clientv3.Client{}
	for name, s := range w.etcds {
		clients[name] = w.dial(s, via)
	}
	return repair.Config{
		Timeout: 5 * time.Second,
		Logger:  w.logger().Named("repair"),
		Current: func(context.Context) (repair.Clusters, error) {
			c := repair.Clusters{Topology: w.topology(), Coordinator: coordinator, Members: map[string]*clientv3.Client{}}
			for _, m := range c.Topology.Members {
				c.Members[m.Name] = clients[m.Name]
			}
			return c, nil
		},
	}
}

func (w *world) repair() repair.Report {
	w.t.Helper()
	report, err := repair.Run(w.bounded(), w.config(network(w.t)))
	require.NoError(w.t, err)
	return report
}

// outcomes returns those of a report's user keys.
func outcomes(report repair.Report) map[string]repair.Outcome {
	all := map[string]repair.Outcome{}
	for _, c := range report.Changes {
		if format.KindOf([]byte(c.Key)) == format.KindUser {
			all[string(c.Key)] = c.Outcome
		}
	}
	return all
}
