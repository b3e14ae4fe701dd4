package main

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/metaetcd/metaetcd/internal/testutil/tier"
)

func TestStorageTestsEndAsOnEtcd(t *testing.T) {
	tier.Set(t, tier.Long)
	require.NoError(t, run(t.Context(), []string{"-v"}))
}
