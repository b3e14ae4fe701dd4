package node

import (
	"context"
	"errors"
	"time"

	"github.com/prometheus/common/expfmt"
	prommodel "github.com/prometheus/common/model"
	"go.uber.org/zap"

	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// This file warns if the coordinator's server syncs to a disk. Writes wait for the
// coordinator's syncs before they wait for their member's, although the coordinator's
// data need not be durable. `metaetcd status` cannot tell, because with etcd-grpc-only,
// only the node reaches etcd's metrics.

const (
	// quickSync is the lowest bucket of etcd's histogram, in seconds. A sync on a tmpfs
	// takes microseconds.
	quickSync = 0.001
	// fewestSyncs is the least number of syncs that the node judges.
	fewestSyncs = 20

	syncCheckInterval   = time.Minute
	syncWarningInterval = time.Hour
)

// syncCounts describes the syncs of an etcd's write-ahead log since the etcd started.
type syncCounts struct {
	quick, slow uint64
	seconds     float64
}

// syncCheck judges the syncs of one server.
type syncCheck struct {
	server *server
	judged syncCounts
	warned time.Time
}

// checkSyncs warns of slow syncs until ctx ends.
func (s *server) checkSyncs(ctx context.Context) {
	c := &syncCheck{server: s}
	for syncutil.Pause(ctx, syncCheckInterval) == nil {
		c.step(ctx)
	}
}

// step warns if most of the syncs since its last judgement were slow. A few slow syncs
// mean nothing, because a busy CPU delays syncs on a tmpfs too.
func (c *syncCheck) step(ctx context.Context) {
	now, err := c.server.countSyncs(ctx)
	if err != nil {
		return // supervise reports a server that is down
	}
	if now.quick < c.judged.quick || now.slow < c.judged.slow { // etcd has restarted
		c.judged = syncCounts{}
	}
	quick, slow := now.quick-c.judged.quick, now.slow-c.judged.slow
	if quick+slow < fewestSyncs {
		return
	}
	mean := time.Duration((now.seconds - c.judged.seconds) / float64(quick+slow) * float64(time.Second))
	c.judged = now
	if slow > quick && time.Since(c.warned) >= syncWarningInterval {
		c.warned = time.Now()
		c.server.lg.Warn("the coordinator's syncs are slow, which delays writes; "+
			"on one host at a time, stop the node, mount a tmpfs at this directory, and start the node",
			zap.String("directory", c.server.disk.Home()), zap.Duration("mean_sync", mean.Round(time.Microsecond)))
	}
}

func (s *server) countSyncs(ctx context.Context) (syncCounts, error) {
	ctx, cancel := context.WithTimeout(ctx, changeTimeout)
	defer cancel()
	resp, err := s.getMetrics(ctx)
	if err != nil {
		return syncCounts{}, err
	}
	defer func() { _ = resp.Body.Close() }()
	parser := expfmt.NewTextParser(prommodel.UTF8Validation)
	families, err := parser.TextToMetricFamilies(resp.Body)
	if err != nil {
		return syncCounts{}, err
	}
	for _, series := range families["etcd_disk_wal_fsync_duration_seconds"].GetMetric() {
		all := series.GetHistogram()
		for _, bucket := range all.GetBucket() {
			if bucket.GetUpperBound() == quickSync {
				quick := bucket.GetCumulativeCount()
				return syncCounts{quick: quick, slow: all.GetSampleCount() - quick, seconds: all.GetSampleSum()}, nil
			}
		}
	}
	return syncCounts{}, errors.New("etcd's metrics lack the histogram of syncs")
}
