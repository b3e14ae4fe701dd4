//go:build linux

package main

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/metaetcd/metaetcd/internal/testutil/tier"
	"github.com/metaetcd/metaetcd/tests/internal/rig"
)

func TestMain(m *testing.M) {
	rig.RunRole(nil)
	m.Run()
}

func TestFloors(t *testing.T) {
	tier.Set(t, tier.Bench)
	require.NoError(t, compare(t.Context(), nil))
}
