package node

import (
	"fmt"
	"net/http"
	"net/http/httptest"
	"path/filepath"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus/promhttp"
	"github.com/stretchr/testify/require"
	"go.uber.org/zap"
	"go.uber.org/zap/zaptest/observer"

	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/command/node/datadir"
	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/command/node/rules"
)

// coordinatorWith returns a coordinator's server whose metrics come from a handler.
func coordinatorWith(t *testing.T, metrics http.Handler) *server {
	t.Helper()
	etcd := httptest.NewServer(metrics)
	t.Cleanup(etcd.Close)
	return &server{
		cluster: &cluster{servers: []rules.Address{{Client: etcd.URL}}, http: etcd.Client()},
		disk:    datadir.Disk{Root: "data", Name: rules.CoordinatorName},
	}
}

func TestSlowSyncsOfTheCoordinator(t *testing.T) {
	// A scrape has the numbers of syncs that took no time and 10 ms.
	type scrape struct{ quick, slow int }
	for name, c := range map[string]struct {
		scrapes []scrape
		warns   bool
	}{
		"a tmpfs":                 {[]scrape{{100, 0}}, false},
		"a tmpfs, and a busy CPU": {[]scrape{{100, 30}}, false},
		"a disk, reported once":   {[]scrape{{0, 100}, {0, 200}}, true},
		"too few to tell":         {[]scrape{{0, 5}, {0, 5}}, false},
		"a few at a time":         {[]scrape{{0, 8}, {0, 16}, {0, 24}}, true},
		"it becomes slow":         {[]scrape{{1000, 0}, {1000, 50}}, true},
		"slow after a restart":    {[]scrape{{1000, 0}, {0, 50}}, true},
		"quick after a restart":   {[]scrape{{100, 30}, {200, 0}}, false},
	} {
		t.Run(name, func(t *testing.T) {
			next := make(chan scrape, 1)
			s := coordinatorWith(t, http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
				now := <-next
				fmt.Fprintf(w, `# TYPE %[1]s histogram
%[1]s_bucket{le="0.001"} %[2]d
%[1]s_bucket{le="+Inf"} %[3]d
%[1]s_sum %[4]g
%[1]s_count %[3]d
`, "etcd_disk_wal_fsync_duration_seconds", now.quick, now.quick+now.slow, 0.01*float64(now.slow))
			}))
			core, logs := observer.New(zap.WarnLevel)
			s.lg = zap.New(core)
			check := syncCheck{server: s}
			for _, now := range c.scrapes {
				next <- now
				check.step(t.Context())
			}
			if !c.warns {
				require.Empty(t, logs.All())
				return
			}
			require.Len(t, logs.All(), 1)
			warning := logs.All()[0]
			require.Contains(t, warning.Message, "mount a tmpfs")
			require.Equal(t, filepath.Join("data", "coordinator"), warning.ContextMap()["directory"])
			require.Equal(t, 10*time.Millisecond, warning.ContextMap()["mean_sync"])
		})
	}
}

// The etcd that is linked into the node registers its metrics in the default registry.
func TestEtcdCountsQuickSyncs(t *testing.T) {
	_, err := coordinatorWith(t, promhttp.Handler()).countSyncs(t.Context())
	require.NoError(t, err)
	_, err = coordinatorWith(t, http.NotFoundHandler()).countSyncs(t.Context())
	require.Error(t, err)
}
