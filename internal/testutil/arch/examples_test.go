package arch_test

import (
	"go/ast"
	"go/doc"
	"go/parser"
	"go/token"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

// Every exported function and method needs an example with an output comment,
// so that go test runs it. An error type needs one example for the type instead
// of one per method.
func TestEveryEntryPointHasAnExample(t *testing.T) {
	for _, dir := range []string{top, top + "/metaetcdtest"} {
		library, tests := parsePackage(t, dir)
		running := map[string]bool{}
		for _, example := range doc.Examples(tests...) {
			running[example.Name] = example.Output != ""
		}
		entries := entryPoints(library)
		require.NotEmpty(t, entries)
		for _, entry := range entries {
			require.True(t, running[entry], "%s: there is no func Example%s with an output", dir, entry)
		}
	}
}

// Godoc shows func Example first. A reader must be able to copy it, so it may use
// neither helpers from other files nor internal packages.
func TestFirstExamplesAreComplete(t *testing.T) {
	for _, dir := range []string{top, top + "/kube", top + "/metaetcdtest"} {
		_, tests := parsePackage(t, dir)
		examples := doc.Examples(tests...) // sorted by name
		require.NotEmpty(t, examples, dir)
		first := examples[0]
		require.Empty(t, first.Name, "%s: there is no func Example", dir)
		require.IsType(t, &ast.BlockStmt{}, first.Code, "%s: go/doc does not check the names in a whole-file example", dir)
		require.NotNil(t, first.Play, "%s: Example uses a name that godoc does not show", dir)
		for node := range ast.Preorder(first.Play) {
			if spec, ok := node.(*ast.ImportSpec); ok {
				require.NotContains(t, spec.Path.Value, "/internal/", dir)
			}
		}
	}
}

// parsePackage parses the Go files in dir, with their comments.
func parsePackage(t *testing.T, dir string) (library, tests []*ast.File) {
	t.Helper()
	fset := token.NewFileSet()
	paths, err := filepath.Glob(filepath.Join(dir, "*.go"))
	require.NoError(t, err)
	for _, path := range paths {
		file, err := parser.ParseFile(fset, path, nil, parser.ParseComments)
		require.NoError(t, err)
		if strings.HasSuffix(path, "_test.go") {
			tests = append(tests, file)
		} else {
			library = append(library, file)
		}
	}
	return library, tests
}

// entryPoints returns a package's exported functions, methods and error types,
// named as in example functions.
func entryPoints(files []*ast.File) (entries []string) {
	methods := map[string][]string{} // by exported type
	for _, file := range files {
		for _, decl := range file.Decls {
			fn, ok := decl.(*ast.FuncDecl)
			switch {
			case !ok || !fn.Name.IsExported():
			case slices.Contains([]string{"String", "GoString", "LogValue"}, fn.Name.Name): // fmt and slog call them
			case fn.Recv == nil:
				entries = append(entries, fn.Name.Name)
			default:
				if name := receiver(fn); ast.IsExported(name) {
					methods[name] = append(methods[name], fn.Name.Name)
				}
			}
		}
	}
	for name, of := range methods {
		if slices.Contains(of, "Error") {
			entries = append(entries, name)
			continue
		}
		for _, method := range of {
			entries = append(entries, name+"_"+method)
		}
	}
	return entries
}

func receiver(fn *ast.FuncDecl) string {
	of := fn.Recv.List[0].Type
	if star, ok := of.(*ast.StarExpr); ok {
		of = star.X
	}
	if name, ok := of.(*ast.Ident); ok {
		return name.Name
	}
	return ""
}
