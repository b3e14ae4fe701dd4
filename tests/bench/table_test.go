package main

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/metaetcd/metaetcd/tests/internal/load"
)

func result(ops int, latency time.Duration) *load.Result {
	r := &load.Result{Ops: ops, Elapsed: time.Second}
	for range ops {
		r.Latency.Add(latency)
	}
	return r
}

func TestRatiosArePairwise(t *testing.T) {
	rounds := []pair[*load.Result]{
		{plain: result(100, time.Millisecond), meta: result(300, 2*time.Millisecond)},
		// the machine was slow in this round
		{plain: result(10, time.Millisecond), meta: result(20, 3*time.Millisecond)},
		{plain: result(100, time.Millisecond), meta: result(100, time.Millisecond)},
	}
	require.Equal(t, []float64{1, 2, 3}, pairRatios(ofRate, rounds))
	require.InEpsilonSlice(t, []float64{1, 2, 3}, pairRatios(ofMedian, rounds), 0.02)
	require.InEpsilonSlice(t, []float64{1, 1, 1}, pairRatios(ofMedianAbove(time.Second), rounds), 0.02)
	require.Empty(t, pairRatios(ofRate, []pair[*load.Result]{{plain: result(1, 1)}}), "a side was left out")
}

func TestMedian(t *testing.T) {
	require.InDelta(t, 2, median([]float64{1, 2, 9}), 0)
	require.InDelta(t, 3, median([]float64{1, 2, 4, 9}), 0)
}
