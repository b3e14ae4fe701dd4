package placement

import (
	"cmp"
	"context"
	"crypto/tls"
	"io"
	"math"
	"net/http"
	"slices"
	"strings"
	"sync"
	"time"

	dto "github.com/prometheus/client_model/go"
	"github.com/prometheus/common/expfmt"
	"github.com/prometheus/common/model"

	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/advice"
)

// This file reads /metrics of an etcd's servers. A server may not serve that on its
// client URL, so a failure only leaves something unknown, which the advice then says.

const (
	scrapeTimeout   = 2 * time.Second
	maxMetricsBytes = 16 << 20
)

// scraper reads the metrics at the endpoints of one etcd.
type scraper struct {
	endpoints []string
	client    http.Client
}

func newScraper(endpoints []string, config *tls.Config) *scraper {
	return &scraper{endpoints, http.Client{
		Transport:     &http.Transport{TLSClientConfig: config, DisableKeepAlives: true},
		CheckRedirect: func(*http.Request, []*http.Request) error { return http.ErrUseLastResponse },
		Timeout:       scrapeTimeout,
	}}
}

// metrics are those of one server. They are zero if it has not reported them.
type metrics struct {
	at                 time.Time
	size, inUse, quota int64
	syncs              *dto.Histogram // of the write-ahead log
}

// scrape returns the metrics of each endpoint.
func (s *scraper) scrape(ctx context.Context) []metrics {
	all := make([]metrics, len(s.endpoints))
	var wg sync.WaitGroup
	for i, endpoint := range s.endpoints {
		wg.Go(func() { all[i], _ = s.get(ctx, endpoint) })
	}
	wg.Wait()
	return all
}

func (s *scraper) get(ctx context.Context, endpoint string) (metrics, error) {
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, strings.TrimRight(endpoint, "/")+"/metrics", nil)
	if err != nil {
		return metrics{}, err
	}
	resp, err := s.client.Do(req)
	if err != nil {
		return metrics{}, err
	}
	defer func() { _ = resp.Body.Close() }()
	parser := expfmt.NewTextParser(model.UTF8Validation)
	families, err := parser.TextToMetricFamilies(io.LimitReader(resp.Body, maxMetricsBytes))
	if err != nil {
		return metrics{}, err
	}
	first := func(name string) *dto.Metric {
		if series := families[name].GetMetric(); len(series) > 0 {
			return series[0]
		}
		return nil
	}
	gauge := func(name string) int64 { return int64(first(name).GetGauge().GetValue()) }
	return metrics{
		at:    time.Now(),
		size:  gauge("etcd_mvcc_db_total_size_in_bytes"),
		inUse: gauge("etcd_mvcc_db_total_size_in_use_in_bytes"),
		quota: gauge("etcd_server_quota_backend_bytes"),
		syncs: first("etcd_disk_wal_fsync_duration_seconds").GetHistogram(),
	}, nil
}

// diskBetween describes an etcd's disk between two scrapes, or returns nil. A write
// waits for a majority of the servers, so it is the disk of the median one.
func diskBetween(before, after []metrics) *advice.Disk {
	var disks []advice.Disk
	for i := range before {
		if disk, ok := syncsBetween(before[i], after[i]); ok {
			disks = append(disks, disk)
		}
	}
	if len(disks) == 0 {
		return nil
	}
	slices.SortFunc(disks, func(a, b advice.Disk) int { return cmp.Compare(a.Busy, b.Busy) })
	return &disks[len(disks)/2]
}

// syncsBetween fails unless both scrapes are of one run of a server, which has synced
// between them.
func syncsBetween(before, after metrics) (_ advice.Disk, ok bool) {
	old, now := before.syncs, after.syncs
	syncs := float64(now.GetSampleCount()) - float64(old.GetSampleCount())
	seconds := now.GetSampleSum() - old.GetSampleSum()
	elapsed := after.at.Sub(before.at).Seconds()
	if old == nil || len(old.Bucket) != len(now.GetBucket()) || !(syncs > 0 && seconds >= 0 && elapsed > 0) {
		return advice.Disk{}, false
	}
	// As in Prometheus, the percentile is interpolated within its bucket.
	var bound, below float64
	rank := 0.99 * syncs
	for i, bucket := range now.Bucket {
		within := float64(bucket.GetCumulativeCount()) - float64(old.Bucket[i].GetCumulativeCount())
		if math.IsInf(bucket.GetUpperBound(), 1) {
			break
		}
		if within >= rank {
			bound += (bucket.GetUpperBound() - bound) * (rank - below) / (within - below)
			break
		}
		bound, below = bucket.GetUpperBound(), within
	}
	return advice.Disk{P99: bound, Busy: min(seconds/elapsed, 1)}, true
}
