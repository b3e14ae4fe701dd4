package main

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/metaetcd/metaetcd/internal/testutil/tier"
)

func TestIntegrationTestsEndAsOnEtcd(t *testing.T) {
	tier.Set(t, tier.KubeIntegration)
	require.NoError(t, run(t.Context(), []string{"-metaetcd=../../../bin/metaetcd", "-module=../../../cmd/kube-apiserver"}))
}
