package metaetcdtest_test

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/metaetcd/metaetcd"
	"github.com/metaetcd/metaetcd/internal/engine"
	"github.com/metaetcd/metaetcd/metaetcdtest"
)

// The modes of the project's suites reach a Cluster's Config, and no other.
func TestModesAffectOnlyTheClustersConfig(t *testing.T) {
	t.Setenv("METAETCDTEST_EAGER", "1")
	t.Setenv("METAETCDTEST_SLOW", "1")
	cfg := metaetcdtest.New(t, 1, metaetcdtest.WithUnsafeNoFsync()).Config()
	tuning := engine.TuningOf(&cfg)
	require.True(t, tuning.Clock.AcquireEagerly)
	require.True(t, tuning.FenceEagerly)
	require.Zero(t, engine.TuningOf(&metaetcd.Config{Coordinator: cfg.Coordinator, Members: cfg.Members}))
}
