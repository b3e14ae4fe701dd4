package releases_test

import (
	"os/exec"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/metaetcd/metaetcd/internal/testutil/tier"
	"github.com/metaetcd/metaetcd/tests/internal/release"
)

// TestCommand compares today's command with those of the releases.
func TestCommand(t *testing.T) {
	tier.Set(t, tier.CI)
	today := buildCommand(t)
	second, third := release.Export(t, release.V0_2).Command(t), release.Export(t, release.V0_3).Command(t)
	ninth, tenth := release.Export(t, release.V0_9).Command(t), release.Export(t, release.V0_10).Command(t)
	testNames(t, today, second, third, ninth, tenth)
	t.Run("Auth", func(t *testing.T) { testAuthExcludesTheRelease(t, second) })
	t.Run("ImportWithAuth", func(t *testing.T) { testImportWithAuthExcludesTheRelease(t, today, second) })
	t.Run("0.3", func(t *testing.T) {
		both := commands{today: today, released: third}
		t.Run("ReadBackRules", both.testReadBackRules)
		t.Run("ReadBackAMove", both.testReadBackAMove)
		t.Run("SideBySide", both.testSideBySide)
		t.Run("UsersSideBySide", both.testUsersSideBySide)
		t.Run("Cut", both.testCutExcludesTheRelease)
	})
	t.Run("0.9", commands{today: today, released: ninth}.testSharedData)
	t.Run("0.10", commands{today: today, released: tenth}.testSharedData)
}

// TestEarlierCommand covers the releases for which TestCommand has no time.
func TestEarlierCommand(t *testing.T) {
	tier.Set(t, tier.Long)
	today := buildCommand(t)
	fourth, fifth := release.Export(t, release.V0_4).Command(t), release.Export(t, release.V0_5).Command(t)
	sixth, seventh := release.Export(t, release.V0_6).Command(t), release.Export(t, release.V0_7).Command(t)
	eighth := release.Export(t, release.V0_8).Command(t)
	testNames(t, today, fourth, fifth, sixth, seventh, eighth)
	t.Run("0.4", commands{today: today, released: fourth}.testSharedData)
	t.Run("0.5", commands{today: today, released: fifth}.testSharedData)
	t.Run("0.6", commands{today: today, released: sixth}.testSharedData)
	t.Run("0.7", commands{today: today, released: seventh}.testSharedData)
	t.Run("0.8", commands{today: today, released: eighth}.testSharedData)
}

// testNames checks that today's command has the flags and metrics of released ones.
func testNames(t *testing.T, today string, releases ...string) {
	t.Run("Flags", func(t *testing.T) {
		got := commandLines(t, today)
		for _, released := range releases {
			want := commandLines(t, released)
			require.Subset(t, want, []string{"snapshot save --coordinator", "check -w"}, "the help was not parsed")
			requireAll(t, want, got)
		}
	})
	t.Run("Metrics", func(t *testing.T) {
		got := newSite(t, 0).servedMetrics(today)
		for _, released := range releases {
			want := newSite(t, 0).servedMetrics(released)
			require.Contains(t, want, "# TYPE metaetcd_request_duration_seconds histogram")
			// These have a sample only if a write happened to be retried, or a mark to be late.
			want = slices.DeleteFunc(want, regexp.MustCompile(` metaetcd_(conflicts_total|member_lateness_seconds) `).MatchString)
			requireAll(t, want, got)
		}
	})
}

// testSharedData is for releases that read all of today's formats.
func (c commands) testSharedData(t *testing.T) {
	t.Run("ReadBackACut", c.testReadBackACut)
	t.Run("SideBySide", c.testSideBySide)
	t.Run("UsersSideBySide", c.testUsersSideBySide)
}

func requireAll(t *testing.T, released, today []string) {
	for _, item := range released {
		assert.True(t, slices.Contains(today, item), "%q was released and is gone", item)
	}
}

var (
	subcommandsPattern = regexp.MustCompile(`(?s) Commands:\n(.*?)\n\n`) // once for each group
	flagPattern        = regexp.MustCompile(`(?m)^  (?:(-\w),|   ) (--[\w-]+)`)
)

// commandLines lists every subcommand below path, and each with each of its
// flags, as the binary's help shows them.
func commandLines(t *testing.T, binary string, path ...string) (lines []string) {
	help := succeeds(t, exec.CommandContext(t.Context(), binary, slices.Concat(path, []string{"--help"})...))
	name := strings.Join(path, " ")
	lines = append(lines, name)
	_, flags, _ := strings.Cut(help, "\nFlags:\n")
	for _, match := range flagPattern.FindAllStringSubmatch(flags, -1) {
		for _, flag := range match[1:] {
			if flag != "" {
				lines = append(lines, name+" "+flag)
			}
		}
	}
	for _, match := range subcommandsPattern.FindAllStringSubmatch(help, -1) {
		for line := range strings.Lines(match[1]) {
			lines = append(lines, commandLines(t, binary, slices.Concat(path, strings.Fields(line)[:1])...)...)
		}
	}
	return lines
}
