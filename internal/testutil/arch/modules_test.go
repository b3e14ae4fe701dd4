package arch_test

import (
	"go/parser"
	"go/token"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
)

// The test follows the imports through the repository by itself, because `go list`
// would have to load Kubernetes.
func TestProgramsLinkNoTestUtility(t *testing.T) {
	importers := map[string]string{}
	var visit func(dir, importer string)
	visit = func(dir, importer string) {
		if _, seen := importers[dir]; seen {
			return
		}
		importers[dir] = importer
		for _, imported := range importsOf(t, dir) {
			isForTests := imported == "testing" || strings.Contains(imported, "/testutil/") ||
				strings.HasPrefix(imported, module+"/metaetcdtest") || strings.HasPrefix(imported, module+"/tests/")
			assert.False(t, isForTests, "%s, which %s links, imports %s", dir, importer, imported)
			if below, ok := strings.CutPrefix(imported+"/", module+"/"); ok {
				visit(filepath.Clean(below), dir)
			}
		}
	}
	for _, program := range []string{"cmd/kube-apiserver", "cmd/metaetcd"} {
		visit(program, "the program")
	}
	require.Contains(t, importers, "kube")
	require.Contains(t, importers, "internal/engine")
}

// importsOf returns the imports of the package in a directory of the repository, on
// all systems and without those of its tests.
func importsOf(t *testing.T, dir string) (imports []string) {
	paths, err := filepath.Glob(filepath.Join(top, dir, "*.go"))
	require.NoError(t, err)
	require.NotEmpty(t, paths, dir)
	for _, path := range paths {
		if strings.HasSuffix(path, "_test.go") {
			continue
		}
		file, err := parser.ParseFile(token.NewFileSet(), path, nil, parser.ImportsOnly)
		require.NoError(t, err)
		for _, imported := range file.Imports {
			imports = append(imports, strings.Trim(imported.Path.Value, `"`))
		}
	}
	return imports
}
