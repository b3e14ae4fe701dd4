package main

import (
	"testing"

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
	require.NoError(t, bench(t.Context(), nil))
}

func TestEveryRowHasAFloor(t *testing.T) {
	for _, g := range groups {
		for _, row := range g.tests {
			require.NotZero(t, row.floor, row.name)
		}
	}
	for _, row := range allocTests {
		require.NotZero(t, row.floor, row.name)
	}
}
