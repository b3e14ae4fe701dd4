package controlplane

import (
	"bytes"
	"context"
	"fmt"
	"slices"

	dto "github.com/prometheus/client_model/go"
	"github.com/prometheus/common/expfmt"
	"github.com/prometheus/common/model"
)

// Labels selects the series of a metric that have all of these values.
type Labels map[string]string

// Metric sums a counter or gauge over the selected series of all servers. It
// fails if a server lacks the metric, so that a wrong name does not read as 0.
func (p *Plane) Metric(ctx context.Context, name string, labels Labels) (sum float64, err error) {
	for _, s := range p.Servers {
		text, err := s.get(ctx, "/metrics")
		if err != nil {
			return 0, err
		}
		parser := expfmt.NewTextParser(model.UTF8Validation)
		families, err := parser.TextToMetricFamilies(bytes.NewReader(text))
		if err != nil {
			return 0, fmt.Errorf("the metrics of %s: %w", s.address, err)
		}
		if families[name] == nil {
			return 0, fmt.Errorf("%s has no metric %s", s.address, name)
		}
		for _, series := range families[name].GetMetric() {
			if labels.match(series) {
				sum += series.GetCounter().GetValue() + series.GetGauge().GetValue()
			}
		}
	}
	return sum, nil
}

func (l Labels) match(series *dto.Metric) bool {
	for name, value := range l {
		if !slices.ContainsFunc(series.GetLabel(), func(p *dto.LabelPair) bool { return p.GetName() == name && p.GetValue() == value }) {
			return false
		}
	}
	return true
}

// CacheFills returns how often the running servers have filled a watch cache
// from a list. Each cache does so at its start, and again whenever its watch of
// the store breaks.
func (p *Plane) CacheFills(ctx context.Context) (int, error) {
	n, err := p.Metric(ctx, "apiserver_watch_cache_initializations_total", nil)
	return int(n), err
}
