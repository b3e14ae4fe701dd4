package arch_test

import (
	"os"
	"path"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
)

const invariantIndex = "testdata/invariants.txt"

var (
	citation        = regexp.MustCompile(`(?m)^\t(.*)$`)
	statesInvariant = regexp.MustCompile(`(?im)^//.*\binvariants?\b`)
	testFunc        = regexp.MustCompile(`(?m)^func (Test\w+)\(`)
	simRule         = regexp.MustCompile(`newRule\(\s*"(\w+)"`)
)

// Each entry of the index must cite tests that exist, and each package whose
// doc.go states invariants must have a test in the index.
func TestInvariantsHaveTests(t *testing.T) {
	text, err := os.ReadFile(invariantIndex)
	require.NoError(t, err)

	declared := map[string]map[string]bool{} // by directory
	for entry := range strings.SplitSeq(strings.TrimSpace(string(text)), "\n\n") {
		citations := citation.FindAllStringSubmatch(entry, -1)
		if !strings.HasPrefix(entry, "#") {
			assert.NotEmpty(t, citations, "%s: no test for %q", invariantIndex, entry)
		}
		for _, c := range citations {
			dir, names, _ := strings.Cut(c[1], ": ")
			assert.NotEmpty(t, names, "%s: want DIRECTORY: TESTS, got %q", invariantIndex, c[1])
			if declared[dir] == nil {
				declared[dir] = citableNames(t, dir)
			}
			for name := range strings.FieldsSeq(names) {
				assert.True(t, declared[dir][name], "%s: %s has no %s", invariantIndex, dir, name)
			}
		}
	}

	for _, l := range layers {
		dir := path.Join("internal", l.name)
		doc, err := os.ReadFile(filepath.Join(top, dir, "doc.go"))
		if os.IsNotExist(err) {
			continue
		}
		require.NoError(t, err)
		if statesInvariant.Match(doc) {
			assert.NotNil(t, declared[dir], "%s/doc.go states invariants, but %s has no test of it", dir, invariantIndex)
		}
	}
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
