//go:build linux

package main

import (
	"os/exec"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/metaetcd/metaetcd/internal/testutil/tier"
	"github.com/metaetcd/metaetcd/tests/internal/rig"
	"github.com/metaetcd/metaetcd/tests/internal/served"
)

func TestMain(m *testing.M) {
	rig.RunRole(nil)
	m.Run()
}

func TestFloors(t *testing.T) {
	tier.Set(t, tier.Bench)
	require.NoError(t, bench(t.Context(), build(t)))
}

func TestFloorsOfTheAdvice(t *testing.T) {
	tier.Set(t, tier.Bench)
	require.NoError(t, bench(t.Context(), append(build(t), "-advice")))
}

func TestFloorsOfLists(t *testing.T) {
	tier.Set(t, tier.Bench)
	require.NoError(t, bench(t.Context(), append(build(t), "-lists")))
}

// build returns the flags that name the binaries.
func build(t *testing.T) []string {
	t.Helper()
	dir := t.TempDir()
	command, err := served.Build(t.Context(), dir)
	require.NoError(t, err)
	linked := filepath.Join(dir, "kube-apiserver")
	output, err := exec.CommandContext(t.Context(), "../../../../cmd/kube-apiserver/build.sh", linked).CombinedOutput()
	require.NoError(t, err, "%s", output)
	return []string{"-metaetcd", command, "-linked", linked}
}
