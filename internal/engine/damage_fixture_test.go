package engine_test

import (
	"fmt"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"go.uber.org/zap/zaptest/observer"

	"github.com/metaetcd/metaetcd"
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
	seen, err := damage.Gather(p.within(time.Minute), t, p.coordinator.Client(nil), nil)
	require.NoError(p.t, err)
	d, err := seen.Judge(p.within(time.Minute), p.client(p.hosts(name)...), t, name)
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
		damage.Foreign,
		metaetcd.ErrNotEmpty,
		[]string{`"a/junk"`, "`metaetcd repair`"},
	},
	"put with a header": {
		directly(kvtest.Put("a/k", format.Header{Stamp: 2, Create: 2}.Value(nil))),
		damage.Foreign,
		metaetcd.ErrNotEmpty,
		[]string{`"a/k"`, "`metaetcd repair`"},
	},
	"delete": {
		directly(kvtest.Delete("a/k", "")),
		damage.Foreign,
		metaetcd.ErrNotEmpty,
		[]string{`"a/k"`, "`metaetcd repair`"},
	},
	"deleted slots": {
		directly(kvtest.Delete("\x00slot/", "\x00slot0")),
		damage.BadRecords,
		metaetcd.ErrLostMember,
		[]string{`"\x00slot/`, "and more", "`metaetcd member replace a`"},
	},
	"malformed record": {
		directly(kvtest.Put(format.KeyCompacted, "x")),
		damage.BadRecords,
		metaetcd.ErrLostMember,
		[]string{`"\x00compacted"`, "`metaetcd member replace a`"},
	},
	"missing fence": {
		directly(kvtest.Delete(format.KeyFence, "")),
		damage.BadRecords,
		metaetcd.ErrLostMember,
		[]string{`"\x00fence"`, "`metaetcd member replace a`"},
	},
	"restored": {
		func(p *pair, earlier etcdfake.Snapshot) { p.restartA(p.restored(earlier)) },
		damage.GoneBack,
		metaetcd.ErrLostMember,
		[]string{"its own revision", "`metaetcd member replace a` with --as-is"},
	},
	"restored with a bumped revision": {
		func(p *pair, earlier etcdfake.Snapshot) {
			etcd := p.restored(earlier)
			etcd.Bump(1_000_000)
			p.restartA(etcd)
		},
		damage.GoneBack,
		metaetcd.ErrLostMember,
		[]string{"its highest stamp", "`metaetcd member replace a` with --as-is"},
	},
	"empty": {
		func(p *pair, _ etcdfake.Snapshot) { p.restartA(p.start(1)) },
		damage.Empty,
		metaetcd.ErrLostMember,
		[]string{"no topology record", "`metaetcd member replace a` with --empty"},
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
