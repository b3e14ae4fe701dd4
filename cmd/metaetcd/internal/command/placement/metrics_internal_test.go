package placement

import (
	"fmt"
	"net/http"
	"net/http/httptest"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/advice"
)

// scraped returns the metrics of a server that has had syncs of 6 and of 24 ms.
func scraped(t *testing.T, at time.Duration, fast, slow int) metrics {
	t.Helper()
	server := httptest.NewTLSServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		fmt.Fprintf(w, `# TYPE etcd_server_quota_backend_bytes gauge
etcd_server_quota_backend_bytes 2.147483648e+09
# TYPE %[1]s histogram
%[1]s_bucket{le="0.004"} 0
%[1]s_bucket{le="0.008"} %[2]d
%[1]s_bucket{le="0.016"} %[2]d
%[1]s_bucket{le="0.032"} %[3]d
%[1]s_bucket{le="+Inf"} %[3]d
%[1]s_sum %[4]g
%[1]s_count %[3]d
`, "etcd_disk_wal_fsync_duration_seconds", fast, fast+slow, 0.006*float64(fast)+0.024*float64(slow))
	}))
	defer server.Close()
	m := newScraper([]string{server.URL}, server.Client().Transport.(*http.Transport).TLSClientConfig).scrape(t.Context())[0]
	require.EqualValues(t, 2<<30, m.quota)
	m.at = time.Unix(0, 0).Add(at)
	return m
}

func TestDiskBetweenScrapes(t *testing.T) {
	start := scraped(t, 0, 1000, 1000)
	fast, slow := scraped(t, 10*time.Second, 1100, 1000), scraped(t, 10*time.Second, 1100, 1300)
	fastDisk, slowDisk := &advice.Disk{P99: 0.00796, Busy: 0.06}, &advice.Disk{P99: 0.03179, Busy: 0.78}
	for name, c := range map[string]struct {
		before, after []metrics
		want          *advice.Disk
	}{
		"only the window counts": {[]metrics{start}, []metrics{fast}, fastDisk},
		"slow":                   {[]metrics{start}, []metrics{slow}, slowDisk},
		"one slow of three":      {[]metrics{start, start, start}, []metrics{slow, fast, fast}, fastDisk},
		"two slow of three":      {[]metrics{start, start, start}, []metrics{slow, fast, slow}, slowDisk},
		"one slow and one off":   {[]metrics{start, start, {}}, []metrics{slow, fast, {}}, slowDisk},
		"idle":                   {[]metrics{start}, []metrics{scraped(t, time.Second, 1000, 1000)}, nil},
		"restarted":              {[]metrics{start}, []metrics{scraped(t, time.Second, 10, 10)}, nil},
		"came up":                {[]metrics{{}}, []metrics{slow}, nil},
		"went down":              {[]metrics{start}, []metrics{{}}, nil},
	} {
		got := diskBetween(c.before, c.after)
		require.Equal(t, c.want == nil, got == nil, name)
		if got != nil {
			require.InDelta(t, c.want.P99, got.P99, 1e-5, name)
			require.InDelta(t, c.want.Busy, got.Busy, 1e-5, name)
		}
	}
}

func TestAServerWithoutMetricsLeavesThemUnknown(t *testing.T) {
	server := httptest.NewServer(http.NotFoundHandler())
	defer server.Close()
	require.Equal(t, []metrics{{}}, newScraper([]string{server.URL}, nil).scrape(t.Context()))
}
