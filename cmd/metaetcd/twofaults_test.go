package main

import (
	"context"
	"fmt"
	"maps"
	"math/rand/v2"
	"regexp"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/metaetcd/metaetcd"
	"github.com/metaetcd/metaetcd/internal/cluster/damage"
	"github.com/metaetcd/metaetcd/internal/etcd/wire"
	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/testutil/seed"
	"github.com/metaetcd/metaetcd/internal/testutil/tier"
	"github.com/metaetcd/metaetcd/metaetcdtest"
)

var faults = map[string]func(*incident){
	"foreign":     (*incident).writeDirectly,
	"erase":       (*incident).erase,
	"wipe":        (*incident).wipe,
	"rollback":    (*incident).rollBack,
	"coordinator": (*incident).loseCoordinator,
	"killed":      (*incident).doomCommand,
	"dead":        (*incident).killProcesses,
}

func TestTwoFaults(t *testing.T) {
	tier.Set(t, tier.CI)
	t.Parallel()
	strikeTwice(t, "erase+wipe", false)
}

func TestRollbackInAPowerCut(t *testing.T) {
	tier.Set(t, tier.CI)
	t.Parallel()
	strikeTwice(t, "coordinator+dead+rollback", false)
}

// No witness says where to look for these deletes.
func TestForeignDeletesAfterARollback(t *testing.T) {
	tier.Set(t, tier.CI)
	t.Parallel()
	in := newIncident(t, true)
	in.rollBack()
	in.deleteDirectly()
	in.recover()
	in.verify()
}

func TestEveryPairOfFaults(t *testing.T) {
	tier.Set(t, tier.Long)
	// A power cut ends the processes and empties the coordinator, so it counts as one.
	cases := []string{"coordinator+dead+rollback", "coordinator+dead+foreign", "coordinator+dead+erase", "coordinator+dead+wipe"}
	names := slices.Sorted(maps.Keys(faults))
	for i, first := range names {
		for _, second := range names[i:] {
			cases = append(cases, first+"+"+second)
		}
	}
	for _, name := range cases {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			strikeTwice(t, name, seed.N(t, 2) == 0)
		})
	}
}

// strikeTwice lets the named faults strike a meta cluster under load, and does what the
// commands advise. Afterwards only members that the operator has replaced lack acknowledged
// writes, no revision has been used twice, and no healthy member was accused.
func strikeTwice(t *testing.T, names string, sameVictim bool) {
	in := newIncident(t, sameVictim)
	chosen := strings.Split(names, "+")
	for _, n := range in.rand.Perm(len(chosen)) {
		faults[chosen[n]](in)
	}
	in.recover()
	in.verify()
}

// incident is one case of strikeTwice. Each member holds one prefix.
type incident struct {
	t       *testing.T
	rand    *rand.Rand
	cluster *metaetcdtest.Cluster
	blade   guillotine

	snapshots map[*metaetcdtest.Node]string
	kill      []func() // one for each running process
	observer  *metaetcd.Client

	coordinator *metaetcdtest.Node
	sameVictim  bool              // both faults strike one member
	gone        bool              // the coordinator is switched off for good
	doomed      int               // the number of commands that are yet to be killed
	harmed      map[string]bool   // the victims, and whether they have lost writes
	replaced    map[string]string // the members that the operator has replaced, and how
	warned      bool              // a replacement has said that it deletes the key of the foreign put

	mu    sync.Mutex
	acked map[int64]string // the key of each acknowledged put, by revision
}

func newIncident(t *testing.T, sameVictim bool) *incident {
	in := &incident{
		t: t, rand: seed.Rand(t), sameVictim: sameVictim, snapshots: map[*metaetcdtest.Node]string{},
		harmed: map[string]bool{}, replaced: map[string]string{}, acked: map[int64]string{},
	}
	var rules []metaetcd.Rule
	for i := range 3 {
		rules = append(rules, metaetcd.Rule{Prefix: fmt.Sprintf("/member-%d/", i), Members: []string{fmt.Sprint("member-", i)}})
	}
	in.cluster = metaetcdtest.New(t, 3, append(in.blade.options(), metaetcdtest.WithUnsafeNoFsync(),
		metaetcdtest.WithSharding(metaetcd.Sharding{Slots: 16}), metaetcdtest.WithPlacement(rules...))...)
	in.coordinator = in.cluster.Coordinator
	in.startProcess()
	in.startProcess()
	in.putEverywhere("early")
	for _, m := range in.cluster.Members {
		in.snapshots[m] = saveOwnSnapshot(t, m)
	}
	in.awaitCopies(in.putEverywhere("late"))
	return in
}

// startProcess starts a process that keeps putting new keys on all members.
func (in *incident) startProcess() {
	cfg := in.cluster.Config()
	cli, err := metaetcd.New(bounded(in.t), cfg)
	require.NoError(in.t, err)
	ctx, stop := context.WithCancel(context.Background())
	var writers sync.WaitGroup
	id := in.rand.Uint32()
	for _, m := range in.cluster.Members {
		writers.Go(func() {
			for n := 0; ctx.Err() == nil; n++ {
				_, _ = in.put(ctx, cli, fmt.Sprint(prefixOf(m), id, "/", n))
				time.Sleep(100 * time.Millisecond)
			}
		})
	}
	kill := sync.OnceFunc(func() {
		_ = cfg.Coordinator.Close() // first, so that the process has no last word
		for _, m := range cfg.Members {
			_ = m.Client.Close()
		}
		stop()
		_ = cli.Close()
		writers.Wait()
	})
	in.t.Cleanup(kill)
	in.kill, in.observer = append(in.kill, kill), cli
}

func (in *incident) put(ctx context.Context, cli *metaetcd.Client, key string) (revision int64, err error) {
	resp, err := cli.Put(ctx, key, key)
	if err != nil {
		return 0, err
	}
	in.mu.Lock()
	defer in.mu.Unlock()
	assert.Empty(in.t, in.acked[resp.Header.Revision], "revision %d is used again for %s", resp.Header.Revision, key)
	in.acked[resp.Header.Revision] = key
	return resp.Header.Revision, nil
}

// putEverywhere puts a key on each member, and returns the revisions by name.
func (in *incident) putEverywhere(key string) map[string]int64 {
	revisions := map[string]int64{}
	for _, m := range in.cluster.Members {
		await(in.t, func() (err error) {
			revisions[m.Name()], err = in.put(bounded(in.t), in.observer, prefixOf(m)+key)
			return err
		})
	}
	return revisions
}

// awaitCopies waits until every member has witnessed the others' revisions.
func (in *incident) awaitCopies(revisions map[string]int64) {
	for _, keeper := range in.cluster.Members {
		cli := keeper.DirectClient(in.t)
		resp, err := cli.Get(bounded(in.t), format.KeyTopology)
		require.NoError(in.t, err)
		t, err := format.ParseTopology(resp.Kvs[0].Value)
		require.NoError(in.t, err)
		await(in.t, func() error {
			seen, err := damage.Gather(in.t.Context(), t, nil, map[string]pb.KVClient{keeper.Name(): wire.KV(cli)})
			for name, revision := range revisions {
				if name != keeper.Name() && seen[t.NumberOf(name)].Highest < revision {
					return fmt.Errorf("%s has not witnessed revision %d of %s", keeper.Name(), revision, name)
				}
			}
			return err
		})
	}
}

// victim chooses a member. A second fault strikes the same one if sameVictim is set.
func (in *incident) victim(fault string, loses bool) *metaetcdtest.Node {
	members := slices.DeleteFunc(slices.Clone(in.cluster.Members), func(m *metaetcdtest.Node) bool {
		_, harmed := in.harmed[m.Name()]
		return len(in.harmed) > 0 && harmed != in.sameVictim
	})
	m := members[in.rand.IntN(len(members))]
	in.harmed[m.Name()] = in.harmed[m.Name()] || loses
	in.t.Logf("%s: %s", m.Name(), fault)
	return m
}

func (in *incident) writeDirectly() {
	if in.rand.IntN(2) == 0 {
		in.putDirectly()
	} else {
		in.deleteDirectly()
	}
}

func (in *incident) putDirectly() {
	m := in.victim("a foreign put", false)
	_, err := m.DirectClient(in.t).Put(bounded(in.t), prefixOf(m)+"early", "foreign")
	require.NoError(in.t, err)
}

func (in *incident) deleteDirectly() {
	m := in.victim("foreign deletes", false)
	_, err := m.DirectClient(in.t).Delete(bounded(in.t), prefixOf(m), clientv3.WithPrefix())
	require.NoError(in.t, err)
}

// erase is the foreign write that takes the records too.
func (in *incident) erase() {
	_, err := in.victim(`del --prefix ""`, false).DirectClient(in.t).Delete(bounded(in.t), "", clientv3.WithPrefix())
	require.NoError(in.t, err)
}

func (in *incident) wipe() { wiped(nil, in.victim("wiped", true)) }

func (in *incident) rollBack() {
	bump := uint64(in.rand.IntN(2)) * 1_000_000
	m := in.victim(fmt.Sprint("rolled back, and bumped by ", bump), true)
	restoreOwnSnapshot(m, in.snapshots[m], bump)
}

func (in *incident) loseCoordinator() {
	if in.gone {
		return
	}
	in.gone = in.rand.IntN(2) == 0
	in.t.Log("the coordinator is lost; for good:", in.gone)
	if in.gone {
		in.coordinator.Stop()
	} else {
		wiped(nil, in.coordinator)
	}
}

func (in *incident) doomCommand() { in.doomed++ }

func (in *incident) killProcesses() {
	in.t.Log("all processes die")
	for _, kill := range in.kill {
		kill()
	}
	in.kill = nil
}

// run runs a command, and returns all that it has printed. If the command is killed,
// the operator runs it again.
func (in *incident) run(args ...string) (output string, ok bool) {
	line := slices.Concat(args, flagsOf(in.cluster), []string{"--dial-timeout=5s"})
	for in.doomed > 0 && args[0] != "status" && args[0] != "check" {
		in.doomed--
		writes := in.rand.IntN(12)
		in.t.Logf("metaetcd %s, to be killed after %d writes", strings.Join(args, " "), writes)
		if killed, o := in.blade.try(in.t, writes, line); !killed {
			return o.stderr, o.code == 0
		}
	}
	o := call(in.t, line...)
	output = o.stdout + o.stderr
	in.t.Logf("metaetcd %s: exit code %d\n%s", strings.Join(args, " "), o.code, output[max(0, len(output)-1500):])
	for _, found := range accusation.FindAllStringSubmatch(output, -1) {
		require.Contains(in.t, in.harmed, found[1]+found[2], "a healthy member is accused")
	}
	return output, o.code == 0
}

var (
	accusation = regexp.MustCompile(`member replace (member-\d)|(member-\d)(?: it)? is damaged`)
	// The operator takes the first way that is offered.
	replaceAdvice = regexp.MustCompile("run `metaetcd member replace (member-\\d)` with (--as-is|--empty)")
)

// recover does what the commands advise, until `status` and `check` find nothing.
func (in *incident) recover() {
	if len(in.harmed) == 0 && in.doomed > 0 {
		in.replaceCoordinator(in.cluster.Spare()) // so that there is a command to kill
	}
	for range 8 {
		advice, ok := in.run("status")
		if ok {
			if len(in.kill) == 0 {
				in.startProcess()
			}
			if advice, ok = in.run("check"); ok {
				return
			}
		}
		if strings.Contains(advice, "run `metaetcd repair`") {
			more, _ := in.run("repair", "--yes", "--accept-loss")
			advice += more
		}
		lost := map[string]string{}
		for _, found := range replaceAdvice.FindAllStringSubmatch(advice, -1) {
			lost[found[1]] = found[2]
		}
		if len(lost) > 0 {
			in.replaceMembers(lost)
		} else if in.gone {
			in.replaceCoordinator(in.cluster.Spare())
		}
	}
	in.t.Fatal("the advice leads nowhere")
}

func (in *incident) replaceCoordinator(next *metaetcdtest.Node) {
	if _, ok := in.run("coordinator", "replace", addressOf(next)); ok {
		in.coordinator, in.gone = next, false
	}
}

func (in *incident) replaceMembers(lost map[string]string) {
	args, mode := []string{"member", "replace", "--yes"}, "--as-is"
	for _, name := range slices.Sorted(maps.Keys(lost)) {
		if args = append(args, name); lost[name] == "--empty" {
			mode = "--empty"
		} else {
			args = append(args, "--keep-data="+name)
		}
	}
	next := in.coordinator
	if in.gone {
		next = in.cluster.Spare()
		args = append(args, "--new-coordinator="+addressOf(next))
	}
	maps.Copy(in.replaced, lost) // If it is killed, the processes may finish it.
	output, ok := in.run(append(args, mode)...)
	if ok {
		in.coordinator, in.gone = next, false
	}
	in.warned = in.warned || strings.Contains(output, "deleted: 1 keys")
	for m, snapshot := range in.snapshots {
		if lost[m.Name()] == "--as-is" && strings.Contains(output, "restore its snapshot again") {
			restoreOwnSnapshot(m, snapshot, 0)
		}
	}
}

func (in *incident) verify() {
	t := in.t
	in.mu.Lock()
	before := slices.Max(slices.Collect(maps.Keys(in.acked)))
	in.mu.Unlock()
	await(t, func() error { return in.observer.Health(bounded(t)) })
	in.startProcess()
	for _, revision := range in.putEverywhere("afterwards") {
		require.Greater(t, revision, before)
	}
	in.mu.Lock()
	acked := maps.Clone(in.acked)
	in.mu.Unlock()
	resp, err := in.observer.Get(bounded(t), "/", clientv3.WithPrefix())
	require.NoError(t, err)
	for _, kv := range resp.Kvs {
		require.Equal(t, kv.Key, kv.Value, "a foreign write has stayed")
		if acked[kv.ModRevision] == string(kv.Key) {
			delete(acked, kv.ModRevision)
		}
	}
	for _, key := range acked {
		name := strings.Split(key, "/")[1]
		require.NotEmpty(t, in.replaced[name], "%s is lost silently", key)
		require.True(t, in.harmed[name], "%s is lost, and could have been restored", key)
		wasInSnapshot := in.replaced[name] == "--as-is" && strings.HasSuffix(key, "early")
		require.False(t, wasInSnapshot && !in.warned, "%s was in the snapshot", key)
	}
}
