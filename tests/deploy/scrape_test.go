package deploy

import (
	"net"
	"os"
	"path/filepath"
	"regexp"
	"testing"

	"github.com/stretchr/testify/require"
)

var (
	scrapeTarget = regexp.MustCompile(`"([\w-]+):(\d+)"`)
	metricsURL   = regexp.MustCompile(`(?i)listen.metrics.urls\W+http://([\d.:]+)`)
)

// The Prometheus of the manual runs on another machine, without a certificate.
// Each service must therefore serve plain HTTP on all addresses, at the port
// that the manual scrapes.
func TestDocumentedPrometheusReachesEveryService(t *testing.T) {
	read := func(path string) string {
		text, err := os.ReadFile(path)
		require.NoError(t, err)
		return string(text)
	}
	ports := map[string]string{}
	for _, target := range scrapeTarget.FindAllStringSubmatch(read(filepath.Join(operations, "monitor.md")), -1) {
		ports[target[1]] = target[2]
	}
	for host, file := range map[string]string{
		"coordinator": "metaetcd-coordinator.service",
		"ash":         "metaetcd-member@.service",
		"birch":       "metaetcd-member@.service",
		"cedar":       "metaetcd-member@.service",
		"metaetcd":    "metaetcd.yaml",
	} {
		require.Contains(t, ports, host, "the manual does not scrape it")
		url := metricsURL.FindStringSubmatch(read(filepath.Join("../../deploy/systemd", file)))
		require.NotNil(t, url, "%s has no URL for metrics", file)
		require.Equal(t, net.JoinHostPort("0.0.0.0", ports[host]), url[1], file)
	}
}
