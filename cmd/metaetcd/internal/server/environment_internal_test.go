package server

import (
	"math"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"
	"go.uber.org/zap"
	"go.uber.org/zap/zaptest/observer"
)

func TestClientsCannotTakeAllDescriptors(t *testing.T) {
	for _, files := range []uint64{200, 400, 1024, 65536, math.MaxUint64} {
		for _, ports := range [][2]int{{1, 0}, {1, 1}, {2, 3}} {
			client, metrics, err := connectionLimits(files, ports[0], ports[1])
			require.NoError(t, err)
			require.Positive(t, metrics)
			require.Greater(t, client, metrics)
			require.LessOrEqual(t, uint64(client*ports[0]+metrics*ports[1]+minReservedFiles), files)
		}
	}
	client, _, err := connectionLimits(400, 1, 0)
	require.NoError(t, err)
	require.Equal(t, 250, client, "as in etcd")
	_, _, err = connectionLimits(minReservedFiles, 1, 0)
	require.ErrorContains(t, err, "ulimit -n")
}

func TestWarningsAtTheStart(t *testing.T) {
	warnings := func(args ...string) *observer.ObservedLogs {
		o := parse(t, append(args, "--max-connections=10")...)
		ports, err := o.Listen()
		require.NoError(t, err)
		defer func() { require.NoError(t, ports.Close()) }()
		core, logs := observer.New(zap.WarnLevel)
		o.warnOfEnvironment(ports, Config{Logger: zap.New(core)})
		return logs
	}
	const local, everywhere = "--listen-client-urls=http://127.0.0.1:0", "--listen-client-urls=http://0.0.0.0:0"
	require.Empty(t, warnings(local, "--listen-metrics-urls=http://0.0.0.0:0").All())
	require.Empty(t, warnings(everywhere, "--advertise-client-urls=http://metaetcd:2379").All())
	require.Equal(t, 1, warnings(everywhere).FilterMessageSnippet("--advertise-client-urls").Len())
	t.Setenv("TMPDIR", filepath.Join(t.TempDir(), "missing"))
	require.Equal(t, 1, warnings(local).FilterMessageSnippet("TMPDIR").Len())
}

func TestOnlyAServerForManyClientsWarnsOfTheLimitOfFiles(t *testing.T) {
	o := parse(t, "--max-connections=1000")
	for fewClients, warnings := range map[bool]int{false: 1, true: 0} {
		core, logs := observer.New(zap.WarnLevel)
		o.warnOfEnvironment(&Ports{maxConnections: 100}, Config{Logger: zap.New(core), FewClients: fewClients})
		require.Equal(t, warnings, logs.FilterMessageSnippet("--max-connections").Len())
	}
}
