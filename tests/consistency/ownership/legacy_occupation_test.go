package ownership

import (
	"bufio"
	"context"
	"os"
	"os/exec"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/api/v3/mvccpb"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/metaetcd/metaetcd"
	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/keyspace"
	"github.com/metaetcd/metaetcd/internal/testutil/kvtest"
	"github.com/metaetcd/metaetcd/internal/testutil/mode"
	"github.com/metaetcd/metaetcd/internal/testutil/tier"
	"github.com/metaetcd/metaetcd/metaetcdtest"
	"github.com/metaetcd/metaetcd/tests/internal/release"
)

// TestOccupierOfRelease opens the members on which a process of release 0.2 has died
// while it occupied them.
func TestOccupierOfRelease(t *testing.T) {
	tier.Set(t, tier.Long)
	binary := release.Export(t, release.V0_2).Program(t, "testdata/occupier")
	run := func(name string, test func(c *mixedCluster)) {
		t.Run(name, func(t *testing.T) {
			test(newMixedCluster(t, binary))
		})
	}

	for _, mode := range []string{"decided", "in-doubt"} {
		run(mode+", then a process starts", func(c *mixedCluster) {
			c.crashOccupier(mode)
			require.Contains(c.t, c.leftovers(0), "decision")
			cli := c.Client(c.t)
			require.Equal(c.t, "unfinished", string(c.readBoth(cli).Value))
			c.requireClearedAndUsable(cli)
		})
	}
	run("in-doubt, then the coordinator is lost", func(c *mixedCluster) {
		c.crashOccupier("in-doubt")
		c.Coordinator.Stop()
		c.Coordinator.Wipe()
		c.Coordinator.Start()
		cli := c.Client(c.t)
		// This write waits for the occupation, and must come after its transaction.
		resp, err := cli.Txn(c.ctx).If(clientv3.Compare(clientv3.Value(c.keys[1]), "=", "unfinished")).
			Then(clientv3.OpPut(c.keys[0], "unfinished"), clientv3.OpPut(c.keys[1], "unfinished")).Commit()
		require.NoError(c.t, err)
		require.True(c.t, resp.Succeeded)
		c.requireClearedAndUsable(cli)
	})
}

// mixedCluster is a meta cluster that release 0.2 has used before today's.
type mixedCluster struct {
	*metaetcdtest.Cluster
	t      *testing.T
	ctx    context.Context
	binary string
	keys   [2]string          // on the first and the last member
	raw    []*clientv3.Client // by member
}

func newMixedCluster(t *testing.T, binary string) *mixedCluster {
	c := &mixedCluster{t: t, binary: binary}
	c.Cluster = metaetcdtest.New(t, members, metaetcdtest.WithUnsafeNoFsync())
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	t.Cleanup(cancel)
	c.ctx = ctx
	var names []string
	for _, m := range c.Members {
		names, c.raw = append(names, m.Name()), append(c.raw, m.Client(t))
	}
	const defaultSlots = 4096
	r, err := keyspace.NewRing(names, defaultSlots, keyspace.Policy{})
	require.NoError(t, err)
	for i, m := range []int{0, members - 1} {
		c.keys[i] = kvtest.KeyOn(r, m, "key%d")
	}
	return c
}

// startOccupier returns when the occupier has reached the state of its mode.
// kill fails the test if the occupier has exited by itself.
func (c *mixedCluster) startOccupier(mode string) (kill func()) {
	args := []string{mode, c.keys[0], c.keys[1]}
	for _, n := range c.Nodes() {
		args = append(args, n.Endpoint())
	}
	cmd := exec.CommandContext(c.ctx, c.binary, args...)
	cmd.Stderr = os.Stderr
	_, err := cmd.StdinPipe() // closes if the test process dies
	require.NoError(c.t, err)
	stdout, err := cmd.StdoutPipe()
	require.NoError(c.t, err)
	require.NoError(c.t, cmd.Start())
	stop := func() {
		_ = cmd.Process.Kill()
		_ = cmd.Wait()
	}
	c.t.Cleanup(stop)
	_, err = bufio.NewReader(stdout).ReadString('\n')
	require.NoError(c.t, err, "the occupier did not become ready")
	return func() {
		stop()
		require.False(c.t, cmd.ProcessState.Exited(), "the occupier has failed")
	}
}

// crashOccupier leaves a decided transaction whose second part is missing. From
// then on, the processes end its hold as they do outside these tests.
func (c *mixedCluster) crashOccupier(state string) {
	kill := c.startOccupier(state)
	if state == "in-doubt" {
		c.await("the occupier trades the member's lock for a slot lock", func() bool { return c.leftovers(members-1) == "slot " })
	}
	kill()
	mode.EndOtherHolds(c.t)
}

// leftovers names the kinds of locks and decisions on a member.
func (c *mixedCluster) leftovers(member int) string {
	resp, err := c.raw[member].Get(c.ctx, string([]byte{format.Reserved}), clientv3.WithPrefix())
	require.NoError(c.t, err)
	var found strings.Builder
	for _, kv := range resp.Kvs {
		_, held, _ := format.ParseHolder(kv.Value)
		switch kind := format.KindOf(kv.Key); {
		case kind == format.KindLock && held:
			found.WriteString("member ")
		case kind == format.KindSlot && held:
			found.WriteString("slot ")
		case kind == format.KindTxn:
			d, err := format.ParseDecision(kv.Value)
			require.NoError(c.t, err)
			if !d.Aborted {
				found.WriteString("decision ")
			}
		}
	}
	return found.String()
}

// readBoth checks that every transaction has changed both keys or neither, and
// returns the first key.
func (c *mixedCluster) readBoth(cli *metaetcd.Client) *mvccpb.KeyValue {
	resp, err := cli.Txn(c.ctx).Then(clientv3.OpGet(c.keys[0]), clientv3.OpGet(c.keys[1])).Commit()
	require.NoError(c.t, err)
	first, second := resp.Responses[0].GetResponseRange().Kvs[0], resp.Responses[1].GetResponseRange().Kvs[0]
	require.Equal(c.t, first.Value, second.Value)
	require.Equal(c.t, first.ModRevision, second.ModRevision)
	require.Equal(c.t, first.Version, second.Version)
	return first
}

// requireClearedAndUsable waits, without using cli, until the members are
// clear. The first member then stops, and the last one must stay usable.
func (c *mixedCluster) requireClearedAndUsable(cli *metaetcd.Client) {
	for m := range members {
		c.await("the leftovers are cleared", func() bool { return c.leftovers(m) == "" })
	}
	require.Equal(c.t, "unfinished", string(c.readBoth(cli).Value))
	c.Members[0].Stop()
	_, err := cli.Put(c.ctx, c.keys[1], "later")
	require.NoError(c.t, err)
	resp, err := c.Client(c.t).Get(c.ctx, c.keys[1])
	require.NoError(c.t, err)
	require.Equal(c.t, "later", string(resp.Kvs[0].Value))
}

func (c *mixedCluster) await(what string, cond func() bool) {
	c.t.Helper()
	for ; !cond(); time.Sleep(pace) {
		require.NoError(c.t, c.ctx.Err(), what)
	}
}
