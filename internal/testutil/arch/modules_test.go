package arch_test

import (
	"go/parser"
	"go/token"
	"io/fs"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
)

// A program may upgrade the library and keep its kube and metaetcdtest, so all
// that those import must stay.
func TestImportableModulesUseOnlyStablePackages(t *testing.T) {
	for _, dir := range []string{"kube", "metaetcdtest"} {
		require.NoError(t, filepath.WalkDir(filepath.Join(top, dir), func(path string, _ fs.DirEntry, err error) error {
			if err != nil || filepath.Ext(path) != ".go" {
				return err
			}
			allowed := []string{"stable"}
			if strings.HasSuffix(path, "_test.go") {
				// A program's `go mod tidy` needs only that these paths exist.
				allowed = append(allowed, "engine", "testutil/tier")
			}
			file, err := parser.ParseFile(token.NewFileSet(), path, nil, parser.ImportsOnly)
			if err != nil {
				return err
			}
			for _, imported := range file.Imports {
				if name, ok := strings.CutPrefix(strings.Trim(imported.Path.Value, `"`), module+"/internal/"); ok {
					assert.Contains(t, allowed, name, "an import of %s", path)
				}
			}
			return nil
		}))
	}
}
