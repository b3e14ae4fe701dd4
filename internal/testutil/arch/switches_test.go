package arch_test

import (
	"go/ast"
	"go/doc"
	"go/parser"
	"go/token"
	"io/fs"
	"os"
	"path"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
	"unicode"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
)

// go test passes a test that skips itself, so only package tier may decide to skip.
func TestNoTestHasASwitchOrUnseededRandomnessOfItsOwn(t *testing.T) {
	rules := map[string]*regexp.Regexp{
		"use package tier": regexp.MustCompile(`\btesting\.Short\(|\b(t|tb|b|f)\.Skip(f|Now)?\(`),
		"use package seed, or say why not after `// unseeded:`": regexp.MustCompile(
			`[^.\w]rand\.(N|U?[Ii]nt(32|64)?N|Intn|U?[Ii]nt(32|63|64)|Float64|ExpFloat64|NormFloat64|Perm|Shuffle)\(`),
	}
	checked := 0
	eachTestFile(t, func(name string, lines []string) {
		checked++
		for i, line := range lines {
			if !strings.Contains(line, "rand.") && !strings.Contains(line, ".S") {
				continue // the regular expressions take seconds for all lines
			}
			for advice, forbidden := range rules {
				if forbidden.MatchString(line) && !strings.Contains(line, "// unseeded: ") {
					t.Errorf("%s:%d: %s", name, i+1, advice)
				}
			}
		}
	})
	require.Greater(t, checked, 500)
}

// make test-all selects the functions that name the tier CI. It would miss a test whose
// helper names it.
func TestOnlyTestFunctionsNameTheTierCI(t *testing.T) {
	found := 0
	eachTestFile(t, func(name string, lines []string) {
		var function string
		for i, line := range lines {
			if line != "" && unicode.IsLetter(rune(line[0])) { // git's rule for the start of a function
				function = line
			}
			if !strings.Contains(line, "tier."+"CI") {
				continue
			}
			found++
			if !strings.HasPrefix(function, "func Test") {
				t.Errorf("%s:%d: set the tier in the test's own function", name, i+1)
			}
		}
	})
	require.Greater(t, found, 100)
}

// make test names its packages, and must run all that `go test -short work` runs.
func TestMakeTestOmitsNoQuickTest(t *testing.T) {
	makefile, err := os.ReadFile(filepath.Join(top, "Makefile"))
	require.NoError(t, err)
	list := regexp.MustCompile(`(?m)^QUICK :=((?:.*\\\n)*.*)`).FindSubmatch(makefile)
	require.NotNil(t, list, "the Makefile has no variable QUICK")
	patterns := strings.Fields(string(list[1]))
	omitted := 0
	eachTestFile(t, func(name string, lines []string) {
		matches := func(pattern string) bool {
			dir, hasSubdirectories := strings.CutSuffix(path.Clean(pattern), "/...")
			return path.Dir(name) == dir || hasSubdirectories && strings.HasPrefix(name, dir+"/")
		}
		outsideWorkspace := strings.HasPrefix(name, "cmd/kube-apiserver/")
		hasTag := strings.HasPrefix(lines[0], "//go:build") && strings.HasSuffix(lines[0], "e2e")
		if strings.HasSuffix(name, "_test.go") && !outsideWorkspace && !hasTag && !slices.ContainsFunc(patterns, matches) {
			omitted++
			assert.Empty(t, quickTests(t, strings.Join(lines, "\n")), "%s: call tier.Set, or add the package to QUICK in the Makefile", name)
		}
	})
	require.Greater(t, omitted, 100)
}

// quickTests returns the names of the tests and examples in a file that set no tier.
func quickTests(t *testing.T, source string) (names []string) {
	file, err := parser.ParseFile(token.NewFileSet(), "", source, parser.ParseComments|parser.SkipObjectResolution)
	require.NoError(t, err)
	for _, declaration := range file.Decls {
		f, ok := declaration.(*ast.FuncDecl)
		isTest := ok && f.Name.Name != "TestMain" && (strings.HasPrefix(f.Name.Name, "Test") || strings.HasPrefix(f.Name.Name, "Fuzz"))
		if isTest && !strings.Contains(source[f.Pos()-file.FileStart:f.End()-file.FileStart], "tier.Set(") {
			names = append(names, f.Name.Name)
		}
	}
	for _, example := range doc.Examples(file) {
		if example.Output != "" || example.EmptyOutput {
			names = append(names, "Example"+example.Name)
		}
	}
	return names
}

// eachTestFile visits the Go files of all tests and their helpers, except package tier.
func eachTestFile(t *testing.T, visit func(name string, lines []string)) {
	require.NoError(t, fs.WalkDir(os.DirFS(top), ".", func(name string, entry fs.DirEntry, err error) error {
		if err == nil && entry.IsDir() && (entry.Name() == "testdata" || entry.Name() == ".git") {
			return fs.SkipDir
		}
		isTest := strings.HasSuffix(name, "_test.go") || strings.HasPrefix(name, "tests/") || strings.HasPrefix(name, "internal/testutil/")
		if err != nil || !isTest || path.Ext(name) != ".go" || path.Dir(name) == "internal/testutil/tier" {
			return err
		}
		text, err := os.ReadFile(filepath.Join(top, name))
		visit(name, strings.Split(string(text), "\n"))
		return err
	}))
}
