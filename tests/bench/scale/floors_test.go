//go:build linux

package main

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/metaetcd/metaetcd/internal/testutil/tier"
	"github.com/metaetcd/metaetcd/tests/internal/rig"
)

func TestMain(m *testing.M) {
	rig.RunRole(roles)
	m.Run()
}

func TestFloors(t *testing.T) {
	tier.Set(t, tier.Bench)
	runAll(t, slowEtcds)
}

func TestFloorsOnRealDisks(t *testing.T) {
	tier.Set(t, tier.Bench)
	runAll(t, realDisks)
}

func runAll(t *testing.T, all []series) {
	for _, s := range all {
		t.Run(s.name, func(t *testing.T) { require.NoError(t, scale(t.Context(), []string{"-run=^" + s.name + "$"})) })
	}
}

func TestTheRateDoesNotDependOnWhenTheWindowBegins(t *testing.T) {
	const latency = 5 * time.Second
	start := time.Now()
	for warmup := time.Duration(0); warmup <= latency; warmup += time.Second {
		w := Window{From: start.Add(warmup), Duration: 12 * time.Second}
		var requests float64
		for begin := start; begin.Sub(start) < time.Minute; begin = begin.Add(latency) {
			requests += w.share(begin, begin.Add(latency))
		}
		require.InDelta(t, 2.4, requests, 1e-9, "after %s", warmup)
	}
}
