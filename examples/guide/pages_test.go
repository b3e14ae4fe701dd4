package guide

import (
	"go/build"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

func read(t *testing.T, path string) string {
	t.Helper()
	text, err := os.ReadFile(filepath.Join("../..", path))
	require.NoError(t, err)
	return string(text)
}

// blocks returns a page's blocks of code in one language.
func blocks(t *testing.T, page, language string) (all []string) {
	t.Helper()
	for _, match := range regexp.MustCompile("(?ms)^```"+language+"\n(.*?)^```$").FindAllStringSubmatch(read(t, page), -1) {
		all = append(all, match[1])
	}
	require.NotEmpty(t, all, page)
	return all
}

// omitted matches what a page may leave out of the code: indentation, and
// directives for the linter.
var omitted = regexp.MustCompile(`(?m)^\t+| //nolint:.*`)

func TestPagesShowCompiledCode(t *testing.T) {
	sources := read(t, "examples/guide/guide.go") + read(t, "examples/guide/guide_test.go") + read(t, "examples/hello/main.go")
	code := omitted.ReplaceAllString(sources, "")
	for _, page := range []string{"README.md", "docs/library.md"} {
		for _, block := range blocks(t, page, "go") {
			found := strings.Contains(code, "\n"+omitted.ReplaceAllString(block, ""))
			require.True(t, found, "%s has code that the examples lack:\n%s", page, block)
		}
	}
}

// The README tells its reader to copy the controller into another module, which can
// import neither an internal package nor another example.
func TestTheControllerCanBeCopied(t *testing.T) {
	controller, err := build.ImportDir("../controller", 0)
	require.NoError(t, err)
	require.NotEmpty(t, controller.TestImports)
	for _, path := range slices.Concat(controller.Imports, controller.TestImports, controller.XTestImports) {
		require.NotRegexp(t, `/metaetcd/(internal|examples|tests)/`, path)
	}
}
