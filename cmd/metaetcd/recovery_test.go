package main

import (
	"context"
	"errors"
	"fmt"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/server/v3/embed"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/testutil/tier"
	"github.com/metaetcd/metaetcd/metaetcdtest"
)

// disaster is what happens to some members, and how the operator responds.
type disaster struct {
	victims []int
	// strike damages a victim, and returns the argument that names its new etcd.
	strike func(*drill, *metaetcdtest.Node) string
	mode   string // flags, of which --from gets the drill's backup
	down   bool   // the victims do not respond, so they look unavailable, not lost

	coordinator bool // is gone as well
}

func wiped(_ *drill, m *metaetcdtest.Node) string {
	m.Stop()
	m.Wipe()
	m.Start()
	return m.Name()
}

func gone(d *drill, m *metaetcdtest.Node) string {
	m.Stop()
	return m.Name() + "=" + addressOf(d.cluster.Spare())
}

func rolledBack(bump uint64) func(*drill, *metaetcdtest.Node) string {
	return func(d *drill, m *metaetcdtest.Node) string {
		restoreOwnSnapshot(m, d.snapshots[m], bump)
		return m.Name()
	}
}

func mixed(d *drill, m *metaetcdtest.Node) string {
	if m == d.victims[0] {
		return wiped(d, m)
	}
	return rolledBack(0)(d, m)
}

func (c disaster) flags(d *drill) []string {
	if strings.HasSuffix(c.mode, "--from") {
		return append(strings.Fields(c.mode), d.backup)
	}
	return strings.Fields(c.mode)
}

var disasters = map[string]disaster{
	"own snapshot":               {victims: []int{1}, strike: rolledBack(0), mode: "--as-is"},
	"own snapshot, bumped":       {victims: []int{1}, strike: rolledBack(1_000_000), mode: "--as-is"},
	"home's own snapshot":        {victims: []int{0}, strike: rolledBack(0), mode: "--as-is"},
	"all own snapshots":          {victims: []int{0, 1, 2}, strike: rolledBack(0), mode: "--as-is"},
	"wiped, empty":               {victims: []int{1}, strike: wiped, mode: "--empty"},
	"wiped, backup":              {victims: []int{1}, strike: wiped, mode: "--from"},
	"home wiped, backup":         {victims: []int{0}, strike: wiped, mode: "--from"},
	"two wiped, backup":          {victims: []int{0, 2}, strike: wiped, mode: "--from"},
	"one wiped, one rolled back": {victims: []int{1, 2}, strike: mixed, mode: "--keep-data=member-2 --from"},
	"home and coordinator gone":  {victims: []int{0}, strike: gone, mode: "--from", down: true, coordinator: true},
	"gone, empty":                {victims: []int{1}, strike: gone, mode: "--empty", down: true},
	"home gone, backup":          {victims: []int{0}, strike: gone, mode: "--from", down: true},
}

// The command replaces members under three processes that write and watch. These
// run from before the disaster, or start only afterwards.
func TestReplaceUnderLoad(t *testing.T) {
	tier.Set(t, tier.CI)
	t.Parallel()
	always := []string{"home gone, backup/running", "own snapshot/started afterwards"}
	for name, c := range disasters {
		for when, running := range map[string]bool{"running": true, "started afterwards": false} {
			if !tier.AtNight() && !slices.Contains(always, name+"/"+when) {
				continue
			}
			t.Run(name+"/"+when, func(t *testing.T) {
				t.Parallel()
				c.rehearse(t, newDrill(t, c.victims, usualDrill), running)
			})
		}
	}
}

// The same with TLS, a user who is not root, three servers for each cluster, all
// 20 ms away, and more keys and leases.
func TestReplaceAsDeployed(t *testing.T) {
	tier.Set(t, tier.Long)
	for _, name := range []string{"own snapshot", "home gone, backup", "wiped, empty"} {
		t.Run(name, func(t *testing.T) {
			c := disasters[name]
			d := newDrill(t, c.victims, drillSize{keys: 10_000, leases: 1_000},
				metaetcdtest.WithSecurity(), metaetcdtest.WithServers(3), metaetcdtest.WithCoordinatorServers(3))
			strike := c.strike
			c.strike = func(d *drill, m *metaetcdtest.Node) string {
				defer d.delay() // also the new etcd
				return strike(d, m)
			}
			d.delay()
			c.rehearse(t, d, true)
		})
	}
}

func (d *drill) delay() {
	for _, n := range d.cluster.Nodes() {
		n.Delay(10 * time.Millisecond) // each way
	}
}

func (c disaster) rehearse(t *testing.T, d *drill, running bool) {
	if running {
		d.startProcesses(t)
		d.traffic.progress(t, true)
		t.Logf("longest request to a spared member before: %v", d.traffic.pause())
	}
	args := c.flags(d)
	for _, m := range d.victims {
		if len(d.victims) > 1 {
			m.Stop() // all fail at once
		}
	}
	for _, m := range d.victims {
		args = append(args, c.strike(d, m))
	}
	if c.coordinator {
		d.cluster.Coordinator.Stop()
		args = append(args, "--new-coordinator="+addressOf(d.cluster.Spare()))
	}
	// A process cannot start without the coordinator and one sound member.
	early := !running && !c.coordinator && len(d.victims) < len(d.cluster.Members)
	if early {
		d.startProcesses(t)
	}
	if running && !c.coordinator || early {
		if d.traffic.progress(t, false); !c.down {
			d.requireNoticed(t)
		}
		t.Logf("longest request to a spared member meanwhile: %v", d.traffic.pause())
	}

	o := d.replace(t, args...)
	require.Zero(t, o.code, o.stderr)
	t.Logf("\n%s%s", o.stderr, o.stdout)
	if !running && !early {
		d.startProcesses(t)
	}
	d.requireReplaced(t, c.mode != "--empty")
	t.Logf("longest request to a spared member during the replacement: %v", d.traffic.pause())
	if c.down {
		d.oldEtcdsReturn(t)
		d.requireReplaced(t, c.mode != "--empty")
	}
	d.finish(t)
}

// A continuous backup, which keeps running, has what the snapshot lacks.
func TestReplaceFromAContinuousBackup(t *testing.T) {
	tier.Set(t, tier.Long)
	t.Parallel()
	d, dir := newDrill(t, []int{1}, usualDrill), t.TempDir()
	stop := startBackup(t, dir, d.flags...)
	d.startProcesses(t)
	d.traffic.progress(t, true)
	m := d.victims[0]
	o := d.replace(t, wiped(d, m), "--from", dir)
	require.Zero(t, o.code, o.stderr)
	d.saved[prefixOf(m)] = d.current[prefixOf(m)]
	d.requireReplaced(t, true)
	d.finish(t)
	stop()
}

// oldEtcdsReturn starts the victims again, at the addresses that every
// configuration still has. Nothing may use them.
func (d *drill) oldEtcdsReturn(t *testing.T) {
	d.cuts-- // the next check follows no further replacement
	for _, m := range d.victims {
		m.Start()
		before, old := revisionOn(t, m), addressOf(m)
		fresh := d.cluster.Client(t)
		require.Equal(t, d.seeds(t, d.processes[0]), d.seeds(t, fresh))
		_, err := fresh.Put(bounded(t), prefixOf(m)+"fresh", "")
		require.NoError(t, err)
		require.NoError(t, fresh.Close())
		require.NotContains(t, succeed(t, d.with("member", "list")...), old+"\n")
		require.NotContains(t, succeed(t, d.with("status")...), old+",")
		succeed(t, d.with("snapshot", "save", filepath.Join(t.TempDir(), "later.db"))...)
		require.Contains(t, d.replace(t, m.Name(), "--as-is").stderr, "name its new etcd with NAME=URL")
		require.Equal(t, before, revisionOn(t, m), "the old etcd was written to")
	}
}

func revisionOn(t *testing.T, n *metaetcdtest.Node) int64 {
	t.Helper()
	resp, err := n.DirectClient(t).Get(bounded(t), "\x00", clientv3.WithCountOnly())
	require.NoError(t, err)
	return resp.Header.Revision
}

// A member is replaced at its own address, and then its old disks are mounted
// there. The processes take that for a loss, and not for the member.
func TestOldEtcdDisplacesItsReplacement(t *testing.T) {
	tier.Set(t, tier.Long)
	t.Parallel()
	d := newDrill(t, []int{0}, usualDrill)
	d.startProcesses(t)
	d.traffic.progress(t, true)
	m := d.victims[0]
	m.Stop()
	old := m.Unmount()
	m.Start()
	o := d.replace(t, m.Name(), "--from", d.backup)
	require.Zero(t, o.code, o.stderr)
	d.requireReplaced(t, true)

	m.Stop()
	replacement := m.Unmount()
	old.Mount()
	m.Start()
	before := revisionOn(t, m)
	for _, cli := range append(d.processes, d.cluster.Client(t)) {
		await(t, func() error {
			if err := cli.Health(bounded(t)); err == nil || !strings.Contains(err.Error(), m.Name()) {
				return fmt.Errorf("health: %w", err)
			}
			return nil
		})
	}
	fails(t, d.with("check")...)
	d.traffic.progress(t, false)
	require.Equal(t, before, revisionOn(t, m), "the old etcd was written to")

	m.Stop()
	replacement.Mount()
	m.Start()
	d.cuts--
	d.requireReplaced(t, true)
	d.finish(t)
}

// Of two commands that run at once, one replaces the member, and the other fails.
func TestTwoReplacementsAtOnce(t *testing.T) {
	tier.Set(t, tier.Long)
	t.Parallel()
	d := newDrill(t, []int{0}, usualDrill)
	d.startProcesses(t)
	d.traffic.progress(t, true)
	holder := d.victims[0]
	for round := range 4 {
		holder.Stop()
		targets := []*metaetcdtest.Node{d.cluster.Spare()}
		if targets = append(targets, targets[0]); round%2 == 1 {
			targets[1] = d.cluster.Spare()
		}
		var outcomes [2]outcome
		var wg sync.WaitGroup
		for i, n := range targets {
			wg.Go(func() { outcomes[i] = d.replace(t, d.victims[0].Name()+"="+addressOf(n), "--from", d.backup) })
		}
		wg.Wait()
		require.Equal(t, 1, outcomes[0].code+outcomes[1].code, "%s\n%s", outcomes[0].stderr, outcomes[1].stderr)
		winner := outcomes[0].code
		require.Regexp(t, "taken over|is intact|holds data", lastLine(outcomes[1-winner].stderr))
		d.requireReplaced(t, true)
		holder = targets[winner]
	}
	d.finish(t)
}

func lastLine(text string) string {
	text = strings.TrimSpace(text)
	return text[strings.LastIndexByte(text, '\n')+1:]
}

// guillotine ends a command as SIGKILL would: from one of its writes on, no
// server takes any request from it.
type guillotine struct {
	mu      sync.Mutex
	left    int    // writes that may still pass
	fall    func() // nil: no command is to be killed
	inSlots bool   // the last write has created slots
	fallen  atomic.Bool
}

const testAgent = "test-process"

func (g *guillotine) options() []metaetcdtest.Option {
	return []metaetcdtest.Option{
		metaetcdtest.WithClientConfig(func(cfg *clientv3.Config) {
			cfg.DialOptions = append(cfg.DialOptions, grpc.WithUserAgent(testAgent))
		}),
		metaetcdtest.WithEtcdConfig(func(cfg *embed.Config) {
			cfg.GRPCAdditionalServerOptions = []grpc.ServerOption{grpc.ChainUnaryInterceptor(g.intercept)}
		}),
	}
}

func (g *guillotine) intercept(ctx context.Context, req any, _ *grpc.UnaryServerInfo, handle grpc.UnaryHandler) (any, error) {
	if agent := metadata.ValueFromIncomingContext(ctx, "user-agent"); len(agent) > 0 && strings.HasPrefix(agent[0], testAgent) {
		return handle(ctx, req)
	}
	g.mu.Lock()
	if txn, ok := req.(*pb.TxnRequest); ok && g.fall != nil && g.isStep(txn) {
		if g.left--; g.left < 0 {
			g.fallen.Store(true)
			g.fall()
		}
	}
	g.mu.Unlock()
	if g.fallen.Load() {
		return nil, status.Error(codes.Unavailable, "the command was killed")
	}
	return handle(ctx, req)
}

// isStep reports whether a transaction writes. Those that create slots, one after
// another, count as one.
func (g *guillotine) isStep(txn *pb.TxnRequest) bool {
	i := slices.IndexFunc(txn.Success, func(op *pb.RequestOp) bool { return op.GetRequestRange() == nil })
	if i < 0 {
		return false
	}
	op, inSlots := txn.Success[i], g.inSlots
	if nested := op.GetRequestTxn().GetSuccess(); len(nested) > 0 {
		op = nested[0]
	}
	key := op.GetRequestPut().GetKey()
	g.inSlots = len(key) > 0 && format.KindOf(key) == format.KindSlot
	return !inSlots || !g.inSlots
}

// run runs a command, and reports whether it came to more than the given number
// of writes.
func (g *guillotine) run(t *testing.T, writes int, args []string) (killed bool) {
	killed, o := g.try(t, writes, args)
	require.True(t, killed || o.code == 0, o.stderr)
	return killed
}

// try is run for a command that may fail. The outcome has all output in stderr.
func (g *guillotine) try(t *testing.T, writes int, args []string) (killed bool, o outcome) {
	ctx, cancel := context.WithCancel(bounded(t))
	defer cancel()
	g.mu.Lock()
	g.left, g.fall = writes, cancel
	g.mu.Unlock()
	var output strings.Builder
	code := run(ctx, args, &output, &output)
	g.mu.Lock()
	g.fall = nil
	g.mu.Unlock()
	return g.fallen.Swap(false), outcome{code: code, stderr: output.String()}
}

// The command is killed before each of its writes. The spared members serve again
// without it, and running it again ends with exactly one replacement.
func TestReplaceKilledAtEveryWrite(t *testing.T) {
	tier.Set(t, tier.Long)
	t.Parallel()
	for name, patient := range map[string]bool{"home wiped, backup": false, "own snapshot": true} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			disasters[name].killEverywhere(t, patient)
		})
	}
}

// killEverywhere reruns the command at once or, if patient, only after the spared
// members have served again.
func (c disaster) killEverywhere(t *testing.T, patient bool) {
	g := &guillotine{}
	d := newDrill(t, c.victims, drillSize{keys: 20, leases: 2}, g.options()...)
	d.startProcesses(t)
	d.traffic.progress(t, true)
	m := d.victims[0]
	for writes, killed := 0, true; killed; writes++ {
		args := append(c.flags(d), c.strike(d, m))
		version := d.version(t)
		killed = g.run(t, writes, d.with(append([]string{"member", "replace", "--yes"}, args...)...))
		if patient {
			d.traffic.progress(t, false)
		}
		reruns := 0
		for ; d.version(t) == version; reruns++ {
			require.Less(t, reruns, 3, "killed after %d writes", writes)
			if o := d.replace(t, args...); o.code != 0 { // the processes may have been faster
				t.Log(lastLine(o.stderr))
				d.traffic.progress(t, false)
			}
		}
		d.requireReplaced(t, true)
		t.Logf("killed after %d writes, run again %d times; longest request to a spared member: %v",
			writes, reruns, d.traffic.pause())
	}
	d.finish(t)
}

// version returns the highest version of the topology on any member.
func (d *drill) version(t *testing.T) (highest int64) {
	for _, m := range d.cluster.Members {
		cli := m.DirectClient(t)
		resp, err := cli.Get(bounded(t), format.KeyTopology)
		require.NoError(t, errors.Join(err, cli.Close()))
		for _, kv := range resp.Kvs {
			recorded, err := format.ParseTopology(kv.Value)
			require.NoError(t, err)
			highest = max(highest, recorded.Version())
		}
	}
	return highest
}
