package node

import (
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/cli"
)

// positionsOf takes answers as seen does, and a committed index for each.
func positionsOf(servers string, committed ...uint64) (all []position) {
	for i, a := range seen(none, servers).servers {
		m, _ := a.members.byID(a.memberID)
		all = append(all, position{answer: a, committed: committed[i], learner: m.IsLearner})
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
	require.Equal(t, "abc", well(rowsOf("ash", positionsOf(whole, 5, 5, 5), verdict{})))
	require.Equal(t, "abc", well(rowsOf("coordinator", positionsOf(whole, 5, 5, 5), verdict{known: true, recorded: 'x'})))
	require.Empty(t, well(rowsOf("coordinator", positionsOf(whole, 5, 5, 5), verdict{known: true, recorded: 'y'})), "it is not adopted")
	require.Empty(t, well(rowsOf("ash", positionsOf("x! 1a 2b 3z, x! 1a 2b 3z", 5, 5), verdict{})), "a voter is not listed")

	require.True(t, rowsOf("ash", positionsOf("x 1a 2b 3c, silent, silent", 0, 0, 0), verdict{})[0].BestSurvivor, "it is the only one")
	unknown := rowsOf("ash", positionsOf("x 1a 2b 3c 4d 5e, x 1a 2b 3c 4d 5e", 5, 0), verdict{})[0]
	require.False(t, unknown.BestSurvivor)
	require.Contains(t, unknown.Note, "b does not say")

	positions := positionsOf("x 1a 2b 3c 4d 5e, x- 1a 2b 3c 4d 5e, empty, empty, silent", 5, 6, 0, 0, 0)
	positions[1].why = "a reason"
	rows := rowsOf("ash", positions, verdict{})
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
	return &offlineHost{T: t, site: site{dir: t.TempDir()}, config: writeFile(t, filepath.Join(t.TempDir(), "file.yaml"), file)}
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
	d := disk{root: h.dir, name: "ash", peer: "http://127.0.0.1:4"}
	require.ErrorContains(t, h.run("set-aside", "oak"), `no cluster "oak"`)
	require.ErrorContains(t, h.run("set-aside", "ash"), "has no data")
	require.ErrorContains(t, h.run("bring-back", "ash"), "nothing was set aside")

	createLog(t, filepath.Join(d.home(), "data"), 1)
	require.NoError(t, h.run("set-aside", "ash"))
	require.Equal(t, noData, d.read().kind)
	createLog(t, d.read().dir, 2)
	require.NoError(t, d.read().markAlone(d.peer))

	lock, err := h.lock()
	require.NoError(t, err)
	require.True(t, h.isLocked())
	require.ErrorContains(t, h.run("bring-back", "ash"), "stop the node first")
	require.NoError(t, lock.Close())
	require.False(t, h.isLocked())

	require.NoError(t, h.run("bring-back", "ash"))
	require.Equal(t, uint64(1), d.read().memberID)
	require.False(t, d.read().allowed, "the permission was for other data")

	second := d.asides()[0]
	require.NoError(t, h.run("set-aside", "ash"))
	require.ErrorContains(t, h.run("bring-back", "ash"), "name one of")
	require.ErrorContains(t, h.run("bring-back", "ash", "../data"), "name one of")
	require.NoError(t, h.run("bring-back", "ash", filepath.Base(second)))
	require.Equal(t, uint64(2), d.read().memberID)
	require.Len(t, d.asides(), 1, "a member's data is never deleted")
}

func TestPipedNoKeepsTheData(t *testing.T) {
	h := newOfflineHost(t)
	h.input = "n\n"
	d := disk{root: h.dir, name: "ash"}
	createLog(t, filepath.Join(d.home(), "data"), 1)
	for _, command := range []string{"set-aside", "bring-back"} {
		before := d.read()
		require.ErrorIs(t, h.run(command, "ash"), cli.ErrDeclined)
		require.Equal(t, before, d.read())
		require.NoError(t, h.run(command, "ash", "--yes"))
		require.NotEqual(t, before, d.read())
	}
}

func TestSetAsideDeletesTheCoordinator(t *testing.T) {
	h := newOfflineHost(t)
	d := disk{root: h.dir, name: coordinatorName}
	require.ErrorContains(t, h.run("set-aside", coordinatorName), "restart the node")
	createLog(t, d.read().dir, 1)
	require.NoError(t, h.run("set-aside", coordinatorName))
	require.Equal(t, noData, d.read().kind)
	require.Empty(t, d.asides())
}

func TestEachCommandThatARemedyNamesExists(t *testing.T) {
	for _, row := range decideRows {
		s := seen(row.has, row.servers)
		row.adjust(&s)
		for _, rest := range strings.Split(decide(s).message(), "`metaetcd node ")[1:] {
			text, _, _ := strings.Cut(rest, "`")
			cmd, args, err := Command().Find(strings.Fields(text))
			require.NoError(t, err, text)
			require.True(t, cmd.HasParent(), text)
			require.NoError(t, cmd.ValidateArgs(args), text)
		}
	}
}
