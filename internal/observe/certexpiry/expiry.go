// Package certexpiry tells when certificates expire, and reports that as a gauge.
package certexpiry

import (
	"crypto/tls"
	"crypto/x509"
	"encoding/pem"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/metaetcd/metaetcd/internal/pemfile"
)

// Notice is how long before its expiry a certificate is reported.
const Notice = 30 * 24 * time.Hour

// OfServer returns when the chain that a server has presented expires, with the
// authority that it was verified by. It returns the zero time if there is none.
func OfServer(state tls.ConnectionState) time.Time {
	var last time.Time
	for _, chain := range state.VerifiedChains {
		if end := slices.MinFunc(chain, byExpiry).NotAfter; end.After(last) {
			last = end
		}
	}
	if last.IsZero() && len(state.PeerCertificates) > 0 {
		return slices.MinFunc(state.PeerCertificates, byExpiry).NotAfter
	}
	return last
}

// OfFile returns when a PEM file expires. A chain expires with its first
// certificate to do so. A bundle of authorities expires with its last, because it
// keeps the old one while that is being replaced.
func OfFile(path string) (time.Time, error) {
	text, err := pemfile.Read(path)
	if err != nil {
		return time.Time{}, err
	}
	var all []*x509.Certificate
	for block, rest := pem.Decode(text); block != nil; block, rest = pem.Decode(rest) {
		if c, err := x509.ParseCertificate(block.Bytes); err == nil { // the file may hold the key too
			all = append(all, c)
		}
	}
	switch {
	case len(all) == 0:
		return time.Time{}, fmt.Errorf("%s holds no certificates", path)
	case all[0].IsCA:
		return slices.MaxFunc(all, byExpiry).NotAfter, nil
	}
	return slices.MinFunc(all, byExpiry).NotAfter, nil
}

func byExpiry(a, b *x509.Certificate) int { return a.NotAfter.Compare(b.NotAfter) }

// Gauge is the expiry of the certificates from one source.
type Gauge struct{ *prometheus.Desc }

// ServerGauge returns the gauge of the certificates that etcd servers present.
func ServerGauge() Gauge { return newGauge("server") }

func newGauge(source string) Gauge {
	return Gauge{prometheus.NewDesc("metaetcd_certificate_expiry_timestamp_seconds",
		"When a certificate expires: one in a file of this process, or one that an etcd server presents.",
		[]string{"certificate"}, prometheus.Labels{"source": source})}
}

// Metric returns the sample for a certificate, which a path or a URL names.
func (g Gauge) Metric(certificate string, expires time.Time) prometheus.Metric {
	return prometheus.MustNewConstMetric(g.Desc, prometheus.GaugeValue, float64(expires.Unix()), strings.ToValidUTF8(certificate, "?"))
}

// Files returns a collector that reads PEM files at each scrape, and so follows
// their renewal. It leaves out paths that are empty or cannot be read. A registry
// takes one such collector.
func Files(paths ...string) prometheus.Collector {
	return files{newGauge("file"), slices.Compact(slices.Sorted(slices.Values(paths)))}
}

type files struct {
	gauge Gauge
	paths []string
}

// Describe implements prometheus.Collector.
func (f files) Describe(ch chan<- *prometheus.Desc) { ch <- f.gauge.Desc }

// Collect implements prometheus.Collector.
func (f files) Collect(ch chan<- prometheus.Metric) {
	for _, path := range f.paths {
		if expires, err := OfFile(path); err == nil {
			ch <- f.gauge.Metric(path, expires)
		}
	}
}
