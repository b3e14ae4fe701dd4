package main

import (
	"os"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/metaetcd/metaetcd/internal/testutil/tier"
	"github.com/metaetcd/metaetcd/metaetcdtest"
)

func read(t *testing.T, path string) string {
	t.Helper()
	text, err := os.ReadFile(path)
	require.NoError(t, err)
	return string(text)
}

func TestTheGuideShowsTheProgramAndItsOutput(t *testing.T) {
	tier.Set(t, tier.CI)
	page := read(t, "../../docs/library.md")
	require.Contains(t, page, "```go\n"+read(t, "main.go")+"```\n")

	cluster := metaetcdtest.New(t, 2, metaetcdtest.WithUnsafeNoFsync())
	t.Chdir(filepath.Dir(cluster.ConfigFile(t)))
	output, err := os.Create("output")
	require.NoError(t, err)

	stdout := os.Stdout
	os.Stdout = output
	err = run()
	os.Stdout = stdout
	require.NoError(t, output.Close())
	require.NoError(t, err)
	require.Contains(t, page, "$ go run .\n"+read(t, "output")+"```\n")
}
