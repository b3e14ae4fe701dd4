package roundtrips

import (
	"context"
	"flag"
	"fmt"
	"math/rand/v2"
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
	"go.uber.org/zap/zaptest/observer"

	"github.com/metaetcd/metaetcd"
	"github.com/metaetcd/metaetcd/internal/keyspace"
	"github.com/metaetcd/metaetcd/internal/testutil/seed"
	"github.com/metaetcd/metaetcd/internal/testutil/tier"
)

var scenarios = flag.Int("scenarios", tier.Size(4, 100), "how many scenarios TestProgress draws")

const (
	// faultWindow is for how long the requests that begin during the fault are checked. It
	// outlasts the shortest leases, and the time until a member counts as having no leader.
	faultWindow = 9 * time.Second
	// slowCommit is a little below the 7 s after which etcd gives up.
	slowCommit = 5 * time.Second

	// These add up to the budget of etcd requests.
	requestsPerAnswer = 20
	requestsPerSecond = 20 // for each pair of a process and a cluster, and for each waiting request
	// refusalsPerSecond replaces requestsPerSecond while a cluster has no connection. clientv3
	// then repeats each read 80 times a second, in attempts that do not leave the process.
	refusalsPerSecond = 200

	logLinesPerSecond = 3
)

// TestProgress holds the library to the table "What each request needs" of
// docs/compatibility.md. It draws a deployment, loads that never pause, and a fault. The
// fault and the loads stay until every request that the table does not excuse has finished.
// The fault then ends, and all other requests must finish too.
//
// To repeat only scenario 17 of a run, add -run 'TestProgress/^17$' -scenarios 18 to its seed.
func TestProgress(t *testing.T) {
	tier.Set(t, tier.CI)
	for i := range *scenarios {
		t.Run(fmt.Sprint(i), func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				random := seed.Rand(t)
				s := drawScenario(random)
				t.Log(s.describe())
				deploy(t, s, random).run()
			})
		})
	}
}

// trial is a running scenario.
type trial struct {
	scenario
	t      *testing.T
	ctx    context.Context // ends the workers
	random *rand.Rand

	clusters []*etcd // by site
	ring     *keyspace.Ring
	clients  []*clientv3.Client // by process
	links    []link             // by process
	logs     *observer.ObservedLogs

	faulty  atomic.Bool // the fault is on
	ledger  ledger
	workers sync.WaitGroup
}

func deploy(t *testing.T, s scenario, random *rand.Rand) *trial {
	t.Cleanup(func() { time.Sleep(time.Minute) }) // lets sleeping goroutines end
	core, logs := observer.New(zap.InfoLevel)
	tr := &trial{
		scenario: s, t: t, ctx: t.Context(), random: random,
		links: make([]link, s.processes), logs: logs, ledger: ledger{open: map[*request]struct{}{}},
	}
	for i := range s.sites {
		tr.clusters = append(tr.clusters, startEtcd(t, s.clusterName(i)))
	}
	for p := range s.processes {
		cfg := metaetcd.Config{Placement: s.rules, SpaceReserve: s.reserve, Logger: zap.New(core).Named(fmt.Sprint("process ", p))}
		for i, e := range tr.clusters {
			cli := e.dialOver(t, route{s.sites[i].roundTrip + s.detours[p], s.endpoints, &tr.links[p], random})
			if i == s.coordinator() {
				cfg.Coordinator = cli
			} else {
				cfg.Members = append(cfg.Members, metaetcd.Member{Name: memberName(i), Client: cli})
			}
		}
		meta, err := metaetcd.New(tr.ctx, cfg)
		require.NoError(t, err)
		t.Cleanup(func() { meta.Close() })
		tr.clients = append(tr.clients, meta.NewEtcdClient())
		t.Cleanup(func() { tr.clients[p].Close() })
	}
	tr.ring = tr.newRing()
	tr.repair()
	t.Cleanup(tr.workers.Wait)
	t.Cleanup(tr.repair)
	return tr
}

func (tr *trial) newRing() *keyspace.Ring {
	var names []string
	for i := range tr.coordinator() {
		names = append(names, memberName(i))
	}
	var rules []keyspace.Rule
	for _, r := range tr.rules {
		rules = append(rules, keyspace.Rule(r))
	}
	ring, err := keyspace.NewRing(names, 4096, keyspace.Policy{})
	require.NoError(tr.t, err)
	ring, err = ring.WithRules(rules, keyspace.DefaultSeparator)
	require.NoError(tr.t, err)
	return ring
}

func (tr *trial) run() {
	tr.startLoads()
	time.Sleep(tr.fault.after)

	before := tr.effort()
	tr.inflict()
	tr.judge("during the fault", faultWindow)
	tr.checkEffortSince(before)

	tr.repair()
	tr.judge("after the fault", time.Second)
}

// inflict begins the fault.
func (tr *trial) inflict() {
	tr.faulty.Store(true)
	e := tr.clusters[tr.fault.cluster]
	switch tr.fault.kind {
	case clusterHangs:
		for i := range e.endpoints {
			e.endpoints[i].hang()
		}
	case clusterRefuses:
		for i := range e.endpoints {
			e.endpoints[i].refuse()
		}
	case serverHangs:
		e.endpoints[tr.fault.server].hang()
	case serverRefuses:
		e.endpoints[tr.fault.server].refuse()
	case memberFull:
		tr.alarm(e, pb.AlarmRequest_ACTIVATE)
	case memberSlow:
		e.setCommit(slowCommit)
	case membersSlow:
		for _, m := range tr.clusters[:tr.coordinator()] {
			m.setCommit(slowCommit)
		}
	case processCutOff:
		tr.links[tr.fault.process].hang()
	}
}

// repair ends any fault, and gives each cluster its usual disk.
func (tr *trial) repair() {
	for i, e := range tr.clusters {
		e.setCommit(tr.sites[i].commit)
		tr.alarm(e, pb.AlarmRequest_DEACTIVATE)
		for i := range e.endpoints {
			e.endpoints[i].repair()
		}
	}
	tr.links[tr.fault.process].repair()
	tr.faulty.Store(false)
	tr.ledger.restartClocks()
}

func (tr *trial) alarm(e *etcd, action pb.AlarmRequest_AlarmAction) {
	req := &pb.AlarmRequest{Action: action, Alarm: pb.AlarmType_NOSPACE, MemberID: uint64(e.Server.MemberID())}
	_, err := e.Server.Alarm(context.Background(), req)
	require.NoError(tr.t, err)
}

// setCommit makes commits take a time, and linearizable reads half of it.
func (e *etcd) setCommit(commit time.Duration) {
	e.commitTrips.Store(int64(commit / roundTrip))
	e.readTrips.Store(int64(commit / roundTrip / 2))
}

// effort is what all processes have done until a time.
type effort struct {
	at                          time.Time
	requests, answers, logLines float64
}

func (tr *trial) effort() effort {
	e := effort{at: time.Now(), answers: float64(tr.ledger.answers.Load()), logLines: float64(tr.logs.Len())}
	for _, c := range tr.clusters {
		e.requests += float64(c.requests.Load())
	}
	return e
}

// checkEffortSince fails if the processes have retried or logged without restraint.
func (tr *trial) checkEffortSince(before effort) {
	now := tr.effort()
	seconds := now.at.Sub(before.at).Seconds()
	rate := requestsPerSecond
	if tr.fault.kind == clusterRefuses {
		rate = refusalsPerSecond
	}
	waiting, _ := tr.ledger.snapshot()
	senders := tr.processes*len(tr.clusters) + len(waiting)
	allowed := float64(rate*senders)*seconds + requestsPerAnswer*(now.answers-before.answers)
	requests := now.requests - before.requests
	lines := (now.logLines - before.logLines) / seconds / float64(tr.processes)
	tr.t.Logf("%.0f etcd requests of %.0f allowed, and %.1f log lines per process and second", requests, allowed, lines)
	assert.LessOrEqual(tr.t, requests, allowed, "etcd requests")
	assert.LessOrEqual(tr.t, lines, float64(logLinesPerSecond), "log lines: %s", tr.logSummary())
}

// logSummary counts the lines with each message.
func (tr *trial) logSummary() string {
	counts := map[string]int{}
	for _, line := range tr.logs.All() {
		counts[fmt.Sprint(line.Message, line.ContextMap())]++
	}
	return fmt.Sprint(counts)
}
