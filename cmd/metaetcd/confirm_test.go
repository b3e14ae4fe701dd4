package main

import (
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/cli"
	"github.com/metaetcd/metaetcd/internal/testutil/tier"
	"github.com/metaetcd/metaetcd/metaetcdtest"
)

// A new command fails this test until it has --yes, or is listed as harmless.
func TestDestructiveCommandsHaveYes(t *testing.T) {
	harmless := []string{
		"backup export", "backup list", "backup log", "backup run", "backup verify", "certificates", "check", "dev", "import",
		"member add", "member list", "member update", "node", "node init", "node status", "placement", "probe",
		"reshard continue", "reshard status", "serve", "snapshot save", "snapshot status", "status", "version",
	}
	for _, cmd := range runnable(newRoot(func() {})) {
		assert.Equal(t, slices.Contains(harmless, words(cmd)), cmd.Flags().Lookup("yes") == nil, words(cmd))
	}
}

func TestPipedNoIsObeyed(t *testing.T) {
	tier.Set(t, tier.CI)
	t.Parallel()
	cluster := metaetcdtest.New(t, 2, metaetcdtest.WithUnsafeNoFsync())
	_, err := cluster.Client(t).Put(bounded(t), "/key", "value")
	require.NoError(t, err)
	saved := filepath.Join(t.TempDir(), "backup.db")
	succeed(t, append(flagsOf(cluster), "snapshot", "save", saved)...)
	for _, args := range [][]string{
		{"member", "reclaim"},
		{"member", "remove", "member-1"},
		{"coordinator", "replace", urls(cluster.Coordinator)},
		{"repair"},
		{"backup", "restore", saved, "--prefix=/", "--overwrite"},
	} {
		root := newRoot(func() {})
		root.SetContext(bounded(t))
		root.SetIn(strings.NewReader("n\n"))
		root.SetOut(t.Output())
		root.SetErr(t.Output())
		assert.ErrorIs(t, cli.Execute(root, append(args, flagsOf(cluster)...)), cli.ErrDeclined, args)
	}
}
