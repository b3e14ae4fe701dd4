package main

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"go/ast"
	"go/doc"
	"go/parser"
	"go/token"
	"io/fs"
	"math"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"

	"github.com/metaetcd/metaetcd/internal/testutil/tier"
)

// goPackage is a package of any module of the repository.
type goPackage struct {
	path string // the import path
	dir  string // relative to the repository's root, with slashes
	// module is the directory of the package's module if that is outside the
	// workspace, and empty otherwise.
	module string
	// grows says that its tests do more at night.
	grows bool
	// testBytes is the size of its test files.
	testBytes int
}

// smallButSlow lists the packages that take far longer than the size of their test
// files suggests, because they run etcd's own tests or start API servers.
var smallButSlow = []string{"tests/etcdsuite", "examples/apiserver"}

// weight ranks the package by the expected duration of its tests.
func (p *goPackage) weight() int {
	if slices.Contains(smallButSlow, p.dir) {
		return math.MaxInt
	}
	return p.testBytes
}

// test is a top-level test, fuzz test or benchmark, or an example with output.
type test struct {
	pkg  *goPackage
	name string
	tier tier.Tier
}

func (t test) String() string { return t.pkg.dir + " " + t.name }

func (t test) isBenchmark() bool { return strings.HasPrefix(t.name, "Benchmark") }

// findTests returns the tests of every module below root that build on this system.
func findTests(ctx context.Context, root string) ([]test, error) {
	modules, err := findModules(root)
	if err != nil {
		return nil, err
	}
	workspace, err := goOutput(ctx, root, nil, "list", "-m", "-f", "{{.Dir}}")
	if err != nil {
		return nil, err
	}
	var tests []test
	for _, module := range modules {
		inWorkspace := slices.Contains(strings.Split(string(workspace), "\n"), filepath.Join(root, module))
		found, err := findInModule(ctx, root, module, inWorkspace)
		if err != nil {
			return nil, err
		}
		tests = append(tests, found...)
	}
	// The slowest packages come first, so that no core idles at the end.
	slices.SortStableFunc(tests, func(a, b test) int { return cmp.Compare(b.pkg.weight(), a.pkg.weight()) })
	return tests, nil
}

// findModules returns the directories below root that have a go.mod.
func findModules(root string) (dirs []string, err error) {
	err = fs.WalkDir(os.DirFS(root), ".", func(name string, entry fs.DirEntry, err error) error {
		switch {
		case err != nil:
			return err
		case entry.IsDir() && name != "." && (entry.Name() == "testdata" || strings.HasPrefix(entry.Name(), ".")):
			return fs.SkipDir
		case entry.Name() == "go.mod":
			dirs = append(dirs, filepath.Dir(name))
		}
		return nil
	})
	return dirs, err
}

func findInModule(ctx context.Context, root, module string, inWorkspace bool) ([]test, error) {
	var env []string
	if !inWorkspace {
		env = []string{"GOWORK=off"}
	}
	out, err := goOutput(ctx, filepath.Join(root, module), env, "list", "-find", "-json=ImportPath,Dir,TestGoFiles,XTestGoFiles", "./...")
	if err != nil {
		return nil, err
	}
	var tests []test
	for decoder := json.NewDecoder(bytes.NewReader(out)); decoder.More(); {
		var listed struct {
			ImportPath, Dir           string
			TestGoFiles, XTestGoFiles []string
		}
		if err := decoder.Decode(&listed); err != nil {
			return nil, err
		}
		dir, err := filepath.Rel(root, listed.Dir)
		if err != nil {
			return nil, err
		}
		pkg := &goPackage{path: listed.ImportPath, dir: filepath.ToSlash(dir)}
		if !inWorkspace {
			pkg.module = module
		}
		for _, file := range slices.Concat(listed.TestGoFiles, listed.XTestGoFiles) {
			found, err := pkg.read(filepath.Join(listed.Dir, file))
			if err != nil {
				return nil, err
			}
			tests = append(tests, found...)
		}
	}
	return tests, nil
}

var testName = regexp.MustCompile(`^(Test|Fuzz|Benchmark)([^a-z]|$)`)

// read returns the tests in one of the package's files, and notes what the file
// says about the package.
func (p *goPackage) read(path string) ([]test, error) {
	source, err := os.ReadFile(path)
	if err != nil {
		return nil, err
	}
	positions := token.NewFileSet()
	file, err := parser.ParseFile(positions, path, source, parser.ParseComments|parser.SkipObjectResolution)
	if err != nil {
		return nil, err
	}
	p.testBytes += len(source)

	var tests []test
	for _, example := range doc.Examples(file) {
		if example.Output != "" || example.EmptyOutput {
			tests = append(tests, test{pkg: p, name: "Example" + example.Name, tier: tier.Quick})
		}
	}
	understood := map[ast.Node]bool{}
	for _, declaration := range file.Decls {
		function, ok := declaration.(*ast.FuncDecl)
		if !ok || function.Recv != nil || function.Name.Name == "TestMain" || !testName.MatchString(function.Name.Name) {
			continue
		}
		t := test{pkg: p, name: function.Name.Name, tier: tier.Quick}
		if set, declared := declaredTier(function); set != nil {
			understood[set] = true
			t.tier = declared
		}
		tests = append(tests, t)
	}
	for node := range ast.Preorder(file) {
		switch name := nameInTier(node); {
		case name == "Size" || name == "AtNight":
			p.grows = true
		case name == "Set" && !understood[node]:
			return nil, fmt.Errorf("%s: tier.Set must be the first statement of a top-level test, and name a constant in tier.Known",
				positions.Position(node.Pos()))
		}
	}
	return tests, nil
}

// declaredTier returns the expression tier.Set and the tier that it is given,
// if the function begins with such a call.
func declaredTier(function *ast.FuncDecl) (set ast.Node, declared tier.Tier) {
	if len(function.Body.List) == 0 {
		return nil, ""
	}
	statement, ok := function.Body.List[0].(*ast.ExprStmt)
	if !ok {
		return nil, ""
	}
	call, ok := statement.X.(*ast.CallExpr)
	if !ok || nameInTier(call.Fun) != "Set" || len(call.Args) != 2 {
		return nil, ""
	}
	for _, known := range tier.Known {
		if strings.EqualFold(nameInTier(call.Args[1]), string(known)) {
			return call.Fun, known
		}
	}
	return nil, ""
}

// nameInTier returns X if the node is the expression tier.X, and "" otherwise.
func nameInTier(node ast.Node) string {
	if selector, ok := node.(*ast.SelectorExpr); ok {
		if pkg, ok := selector.X.(*ast.Ident); ok && pkg.Name == "tier" {
			return selector.Sel.Name
		}
	}
	return ""
}

func goOutput(ctx context.Context, dir string, env []string, args ...string) ([]byte, error) {
	var stderr bytes.Buffer
	cmd := exec.CommandContext(ctx, "go", args...)
	cmd.Dir = dir
	cmd.Env = append(cmd.Environ(), env...)
	cmd.Stderr = &stderr
	out, err := cmd.Output()
	if err != nil {
		return nil, fmt.Errorf("%s in %s: %w\n%s", cmd, dir, err, &stderr)
	}
	return out, nil
}
