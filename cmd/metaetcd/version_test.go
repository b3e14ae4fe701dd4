package main

import (
	"fmt"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/metaetcd/metaetcd/internal/testutil/tier"
	"github.com/metaetcd/metaetcd/metaetcdtest"
)

func TestStatusShowsTheVersionOfTheCommand(t *testing.T) {
	tier.Set(t, tier.CI)
	t.Parallel()
	cluster := metaetcdtest.New(t, 1, metaetcdtest.WithUnsafeNoFsync())
	cluster.Client(t)
	var status string
	for !strings.Contains(status, `"release"`) { // a process registers in the background
		status = succeed(t, append(flagsOf(cluster), "status", "-w=json")...)
	}
	require.Contains(t, status, fmt.Sprintf(`"release":%q`, strings.Fields(succeed(t, "version"))[2]))
}
