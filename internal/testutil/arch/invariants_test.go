package arch_test

import (
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
)

var (
	codeSpan = regexp.MustCompile("`([^`]+)`")
	testFunc = regexp.MustCompile(`(?m)^func (Test\w+)\(`)
	simRule  = regexp.MustCompile(`newRule\(\s*"(\w+)"`)
)

// The last cell of each row on the invariants page holds groups separated by
// semicolons. A group is a directory followed by tests that it must declare, or
// by rules if the directory is the simulator's.
func TestInvariantsCiteExistingTests(t *testing.T) {
	const page = "docs/architecture/invariants.md"
	text, err := os.ReadFile(filepath.Join(top, page))
	require.NoError(t, err)

	declared := map[string]map[string]bool{} // by directory
	for i, line := range strings.Split(string(text), "\n") {
		if !strings.HasPrefix(line, "|") || line == "| Invariant | Tests |" || line == "| --- | --- |" {
			continue
		}
		cells := strings.Split(strings.Trim(line, "| "), "|")
		for group := range strings.SplitSeq(cells[len(cells)-1], ";") {
			spans := codeSpan.FindAllStringSubmatch(group, -1)
			if len(spans) < 2 {
				t.Errorf("%s:%d: want a directory and its tests, got %q", page, i+1, group)
				continue
			}
			dir := spans[0][1]
			if declared[dir] == nil {
				declared[dir] = citableNames(t, dir)
			}
			for _, span := range spans[1:] {
				assert.True(t, declared[dir][span[1]], "%s:%d: %s has no %s", page, i+1, dir, span[1])
			}
		}
	}
	require.NotEmpty(t, declared, "%s cites no tests", page)
}

// citableNames returns the tests and simulator rules that a directory declares.
// It reads the source as text, so it also covers other modules and build tags.
func citableNames(t *testing.T, dir string) map[string]bool {
	files, err := filepath.Glob(filepath.Join(top, dir, "*.go"))
	require.NoError(t, err)
	names := map[string]bool{}
	for _, file := range files {
		text, err := os.ReadFile(file)
		require.NoError(t, err)
		declaration := simRule
		if strings.HasSuffix(file, "_test.go") {
			declaration = testFunc
		}
		for _, m := range declaration.FindAllSubmatch(text, -1) {
			names[string(m[1])] = true
		}
	}
	return names
}
