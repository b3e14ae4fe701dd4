package node

import (
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/cli"
	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/command/node/datadir"
	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/command/node/nodetest"
	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/command/node/rules"
)

// positionsOf takes answers as nodetest.Seen does, and a committed index for each.
func positionsOf(servers string, committed ...uint64) (all []position) {
	for i, a := range nodetest.Seen(rules.Data{}, servers).Servers {
		m, _ := a.Members.ByID(a.MemberID)
		all = append(all, position{Answer: a, committed: committed[i], learner: m.IsLearner})
	}
	return all
}

// The command runs on host a.
func TestForceRefuses(t *testing.T) {
	const ok = ""
	for _, c := range []struct {
		name, cluster string
		positions     []position
		want, anyway  string
	}{
		{"the only survivor", "ash", positionsOf("x 1a 2b 3c, empty, silent", 5, 0, 0), ok, ok},
		{"even if it does not tell its index", "ash", positionsOf("x 1a 2b 3c, silent, x- 1a 2b 3c", 0, 0, 0), ok, ok},
		{"an equal one", "ash", positionsOf("x 1a 2b 3c, x 1a 2b 3c", 5, 5), ok, ok},
		{"a worse one", "ash", positionsOf("x 1a 2b 3c, x 1a 2b 3c", 5, 6), "b has more of ash, up to index 6 against 5", ok},
		{"worse than one that is held", "ash", positionsOf("x 1a 2b 3c, x- 1a 2b 3c", 5, 6), "b has more", ok},
		{"one that cannot run", "ash", positionsOf("x- 1a 2b 3c, x 1a 2b 3c", 0, 6), "b has more", ok},
		{"one that does not tell", "ash", positionsOf("x 1a 2b 3c, x 1a 2b 3c", 5, 0), "b does not say", ok},
		{"another cluster does not count", "ash", positionsOf("x 1a 2b 3c, y! 5b", 5, 6), ok, ok},
		{"nor does a learner", "ash", positionsOf("x 1a 2b? 3c, x 1a 2b? 3c", 5, 6), ok, ok},
		{"a learner", "ash", positionsOf("x 1a? 2b, silent", 5, 0), "not finished joining", "not finished joining"},
		{"a quorum", "ash", positionsOf("x 1a 2b 3c, x! 1a 2b 3c", 5, 5), "has a quorum", "has a quorum"},
		{"no node", "ash", positionsOf("silent, x 1a 2b", 0, 5), "start the node", "start the node"},
		{"no data", "ash", positionsOf("empty, x 1a 2b", 0, 5), "on a survivor", "on a survivor"},
		{"no identity", "ash", positionsOf("x 1z 2b, silent", 5, 0), "restart the node", "restart the node"},
		{"any coordinator", "coordinator", positionsOf("x 1a 2b 3c, x 1a 2b 3c", 5, 6), ok, ok},
		{"an empty coordinator", "coordinator", positionsOf("empty, silent, silent", 0, 0, 0), ok, ok},
		{"but not beside data", "coordinator", positionsOf("empty, x 1a 2b", 0, 5), "command on b", "command on b"},
	} {
		for anyway, want := range map[bool]string{false: c.want, true: c.anyway} {
			if err := checkForce(c.cluster, c.positions, 0, anyway); want == ok {
				require.NoError(t, err, c.name)
			} else {
				require.ErrorContains(t, err, want, c.name)
			}
		}
	}
}

func TestStatusRows(t *testing.T) {
	well := func(rows []row) (hosts string) {
		for _, r := range rows {
			if r.isWell() {
				hosts += r.Host
			}
		}
		return hosts
	}
	require.Equal(t, "abc", well(rowsOf("ash", positionsOf(whole, 5, 5, 5), rules.Verdict{})))
	require.Equal(t, "abc", well(rowsOf("coordinator", positionsOf(whole, 5, 5, 5), rules.Verdict{Known: true, Recorded: 'x'})))
	another := rules.Verdict{Known: true, Recorded: 'y'}
	require.Empty(t, well(rowsOf("coordinator", positionsOf(whole, 5, 5, 5), another)), "it is not adopted")
	require.Empty(t, well(rowsOf("ash", positionsOf("x! 1a 2b 3z, x! 1a 2b 3z", 5, 5), rules.Verdict{})), "a voter is not listed")

	sole := rowsOf("ash", positionsOf("x 1a 2b 3c, silent, silent", 0, 0, 0), rules.Verdict{})[0]
	require.True(t, sole.BestSurvivor, "it is the only one")
	unknown := rowsOf("ash", positionsOf("x 1a 2b 3c 4d 5e, x 1a 2b 3c 4d 5e", 5, 0), rules.Verdict{})[0]
	require.False(t, unknown.BestSurvivor)
	require.Contains(t, unknown.Note, "b does not say")

	positions := positionsOf("x 1a 2b 3c 4d 5e, x- 1a 2b 3c 4d 5e, empty, empty, silent", 5, 6, 0, 0, 0)
	positions[1].Why = "a reason"
	rows := rowsOf("ash", positions, rules.Verdict{})
	require.Empty(t, well(rows))
	require.Equal(t, row{"ash", "b", "held", "78", 6, true, "the best survivor; a reason"}, rows[1])
	require.False(t, rows[0].BestSurvivor)
	require.Equal(t, "no quorum", rows[0].State)
	require.Contains(t, rows[0].Note, "metaetcd node force ash")
	require.Equal(t, []string{"empty", "silent"}, []string{rows[3].State, rows[4].State})
}

// A host's commands that need no server.
type offlineHost struct {
	*testing.T
	site
	config string
	input  string
}

func newOfflineHost(t *testing.T) *offlineHost {
	const file = "coordinator: {endpoints: 'http://127.0.0.1:1'}\nmembers: [{name: ash, endpoints: 'http://127.0.0.1:3'}]\n"
	return &offlineHost{T: t, dir: t.TempDir(), config: nodetest.WriteFile(t, filepath.Join(t.TempDir(), "file.yaml"), file)}
}

func (h *offlineHost) run(args ...string) error {
	cmd := Command()
	cmd.SetArgs(append(args, "--config", h.config, "--host", "127.0.0.1", "--data-dir", h.dir))
	cmd.SetIn(strings.NewReader(h.input))
	cmd.SetOut(h.Output())
	cmd.SetErr(h.Output())
	cmd.SilenceUsage = true
	return cmd.Execute()
}

func TestSetAsideAndBringBack(t *testing.T) {
	h := newOfflineHost(t)
	d := datadir.Disk{Root: h.dir, Name: "ash", Peer: "http://127.0.0.1:4"}
	require.ErrorContains(t, h.run("set-aside", "oak"), `no cluster "oak"`)
	require.ErrorContains(t, h.run("set-aside", "ash"), "has no data")
	require.ErrorContains(t, h.run("bring-back", "ash"), "nothing was set aside")

	nodetest.CreateLog(t, filepath.Join(d.Home(), "data"), 1)
	require.NoError(t, h.run("set-aside", "ash", "--yes"))
	require.Equal(t, rules.NoData, d.Read().Kind)
	nodetest.CreateLog(t, d.Read().Dir, 2)
	require.NoError(t, datadir.MarkAlone(d.Read(), d.Peer))

	lock, err := h.lock()
	require.NoError(t, err)
	require.True(t, h.isLocked())
	require.ErrorContains(t, h.run("bring-back", "ash"), "stop the node first")
	require.NoError(t, lock.Close())
	require.False(t, h.isLocked())

	require.NoError(t, h.run("bring-back", "ash"))
	require.Equal(t, uint64(1), d.Read().MemberID)
	require.False(t, d.Read().Allowed, "the permission was for other data")

	second := d.Asides()[0]
	require.NoError(t, h.run("set-aside", "ash", "--yes"))
	require.ErrorContains(t, h.run("bring-back", "ash"), "name one of")
	require.ErrorContains(t, h.run("bring-back", "ash", "../data"), "name one of")
	require.NoError(t, h.run("bring-back", "ash", filepath.Base(second)))
	require.Equal(t, uint64(2), d.Read().MemberID)
	require.Len(t, d.Asides(), 1, "a member's data is never deleted")
}

func TestSetAsideNeedsAYes(t *testing.T) {
	h := newOfflineHost(t)
	d := datadir.Disk{Root: h.dir, Name: "ash"}
	nodetest.CreateLog(t, filepath.Join(d.Home(), "data"), 1)
	before := d.Read()
	for _, h.input = range []string{"", "no thanks\n"} {
		require.ErrorIs(t, h.run("set-aside", "ash"), cli.ErrDeclined)
		require.Equal(t, before, d.Read())
	}
	h.input = "yes\n"
	require.NoError(t, h.run("set-aside", "ash"))
	require.Equal(t, rules.NoData, d.Read().Kind)
}

func TestSetAsideDeletesTheCoordinator(t *testing.T) {
	h := newOfflineHost(t)
	d := datadir.Disk{Root: h.dir, Name: rules.CoordinatorName}
	require.ErrorContains(t, h.run("set-aside", rules.CoordinatorName), "restart the node")
	nodetest.CreateLog(t, d.Read().Dir, 1)
	require.NoError(t, h.run("set-aside", rules.CoordinatorName, "--yes"))
	require.Equal(t, rules.NoData, d.Read().Kind)
	require.Empty(t, d.Asides())
}
