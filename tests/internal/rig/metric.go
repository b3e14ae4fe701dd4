package rig

import (
	"bufio"
	"cmp"
	"fmt"
	"net/http"
	"strconv"
	"strings"
)

// Metric reads one of the server's metrics. The name includes the labels, as etcd prints them.
func (s *Server) Metric(name string) (float64, error) {
	endpoint := cmp.Or(s.http, s.Endpoint)
	if !strings.Contains(endpoint, "://") {
		endpoint = "http://" + endpoint
	}
	resp, err := http.Get(endpoint + "/metrics")
	if err != nil {
		return 0, err
	}
	defer func() { _ = resp.Body.Close() }()
	for lines := bufio.NewScanner(resp.Body); lines.Scan(); {
		if value, ok := strings.CutPrefix(lines.Text(), name+" "); ok {
			return strconv.ParseFloat(value, 64)
		}
	}
	return 0, fmt.Errorf("%s has no metric %s", endpoint, name)
}

// SlowSyncs counts the syncs of the server's write-ahead log that have taken more
// than 128 ms. The count is exact only while the server is idle.
func (s *Server) SlowSyncs() (int, error) {
	const histogram = "etcd_disk_wal_fsync_duration_seconds"
	all, err := s.Metric(histogram + "_count")
	if err != nil {
		return 0, err
	}
	quick, err := s.Metric(histogram + `_bucket{le="0.128"}`)
	return max(int(all-quick), 0), err
}
