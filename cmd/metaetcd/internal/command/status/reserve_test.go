package status

import (
	"strings"
	"testing"
	"time"

	"github.com/spf13/pflag"
	"github.com/stretchr/testify/require"

	"github.com/metaetcd/metaetcd"
	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/cli"
	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/connect"
	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/roster"
	"github.com/metaetcd/metaetcd/internal/cluster/registry"
	"github.com/metaetcd/metaetcd/internal/etcd/wire"
	"github.com/metaetcd/metaetcd/internal/keyspace"
	"github.com/metaetcd/metaetcd/internal/testutil/tier"
	"github.com/metaetcd/metaetcd/metaetcdtest"
)

func TestSpaceLevels(t *testing.T) {
	up := func(member string, inUse, quota int64) Server {
		return Server{Cluster: member, ofMember: true, Up: true, InUse: inUse, Quota: quota}
	}
	s := Status{Servers: []Server{
		{Cluster: "coordinator", Up: true, InUse: 999, Quota: 1000},
		up("ash", 900, 1000),
		up("birch", 910, 1000), up("birch", 960, 1000), up("birch", 100, 1000),
		up("old", 999, 0), up("old", 999, 0),
		up("unlimited", 999, -1),
		{Cluster: "down", ofMember: true},
	}}
	s.checkReserve([]roster.Process{{}, {Space: registry.Space{Reserve: 10}}, {}})
	var cells []string
	for _, server := range s.Servers {
		cells = append(cells, server.spaceCell())
	}
	require.Equal(t, []string{"-", "ok", "level 1", "level 2", "ok", "-", "-", "ok", "-"}, cells)
	require.Len(t, s.Warnings, 2)
	require.Contains(t, s.Warnings[0], "member birch: it has reached its space reserve of 10%, and refuses all puts but small updates")
	require.Contains(t, s.Warnings[1], "member old: its quota is unknown")
}

// The configuration file has neither setting, so they can only come from the processes.
func TestStatusFollowsTheSettingsOfTheProcesses(t *testing.T) {
	tier.Set(t, tier.CI)
	cluster := metaetcdtest.New(t, 1, metaetcdtest.WithUnsafeNoFsync(), metaetcdtest.WithSecurity())
	file := cluster.ConfigFile(t)
	coordinator := wire.KV(cluster.Coordinator.Client(t))
	shown := func(processes int, form string) (stdout, stderr string) {
		require.Eventually(t, func() bool {
			registered, err := registry.List(t.Context(), coordinator)
			return err == nil && len(registered) == processes
		}, time.Minute, 10*time.Millisecond)
		fs := pflag.NewFlagSet("status", pflag.ContinueOnError)
		flags, output := connect.AddFlags(fs), cli.AddOutputFlag(fs)
		require.NoError(t, fs.Parse([]string{"--config", file, "--dial-timeout=1m", "-w", form}))
		var out, side strings.Builder
		require.NoError(t, show(t.Context(), flags, output, &out, &side))
		return out.String(), side.String()
	}
	start := func(adjust ...func(*metaetcd.Config)) *metaetcd.Client {
		c, err := metaetcd.Connect(t.Context(), file, adjust...)
		require.NoError(t, err)
		t.Cleanup(func() { _ = c.Close() })
		return c
	}

	careful := start(func(cfg *metaetcd.Config) { cfg.AutoCompaction.Period = time.Hour })
	out, warnings := shown(1, "table")
	require.Regexp(t, `(?m)^member-0 .* GB +ok `, out)
	require.NotContains(t, warnings, "no running process")
	out, _ = shown(1, "json")
	require.Contains(t, out, `"space_level":0`)

	require.NoError(t, careful.Close())
	_, warnings = shown(0, "table")
	require.NotContains(t, warnings, "no running process", "nothing tells what the next one will do")

	plain := start(func(cfg *metaetcd.Config) { cfg.SpaceReserve = metaetcd.NoSpaceReserve })
	_, warnings = shown(1, "table")
	require.Contains(t, warnings, noReserve)
	require.Contains(t, warnings, noCompaction)

	_, err := plain.Put(t.Context(), keyspace.APIServerCompactionKey, "1")
	require.NoError(t, err)
	_, warnings = shown(1, "table")
	require.NotContains(t, warnings, "compact")
}
