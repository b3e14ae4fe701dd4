package main

import (
	"context"
	"go/build"
	"io/fs"
	"os"
	"path"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"sync"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/metaetcd/metaetcd/internal/testutil/tier"
)

// testsOfTheRepository is shared, because finding them takes seconds.
var testsOfTheRepository = sync.OnceValues(func() ([]test, error) {
	root, err := findRoot(context.Background())
	if err != nil {
		return nil, err
	}
	return findTests(context.Background(), root)
})

func repository(t *testing.T) (root string, tests []test) {
	root, err := findRoot(t.Context())
	require.NoError(t, err)
	tests, err = testsOfTheRepository()
	require.NoError(t, err)
	return root, tests
}

// goFiles returns the text of each Go file of the repository, by its path.
func goFiles(t *testing.T, root string) map[string]string {
	files := map[string]string{}
	require.NoError(t, fs.WalkDir(os.DirFS(root), ".", func(name string, entry fs.DirEntry, err error) error {
		if err == nil && entry.IsDir() && (entry.Name() == "testdata" || entry.Name() == ".git") {
			return fs.SkipDir
		}
		if err != nil || !strings.HasSuffix(name, ".go") {
			return err
		}
		text, err := os.ReadFile(filepath.Join(root, name))
		files[name] = string(text)
		return err
	}))
	return files
}

// The test reads the files as text, and so does not share a mistake of findTests.
func TestEveryTestIsInAPart(t *testing.T) {
	root, tests := repository(t)
	held := map[string]bool{}
	for _, p := range parts {
		chosen := choose(tests, p.has)
		if build.Default.GOOS == "linux" {
			assert.NotEmpty(t, chosen, "the part %s has no test", p.name)
		}
		for _, test := range chosen {
			held[test.String()] = true
		}
	}

	rawString := regexp.MustCompile("(?s)= `.*?`")
	declaration := regexp.MustCompile(`(?m)^func ((?:Test|Fuzz|Benchmark)\w*)\(\w+ \*testing\.[TFB]\)`)
	seen := 0
	for name, text := range goFiles(t, root) {
		if build.Default.GOOS != "linux" {
			// The parts run on Linux. Elsewhere, a file may be left out for its system.
			if builds, _ := build.Default.MatchFile(filepath.Split(filepath.Join(root, name))); !builds {
				continue
			}
		}
		for _, match := range declaration.FindAllStringSubmatch(rawString.ReplaceAllString(text, ""), -1) {
			seen++
			assert.True(t, held[path.Dir(name)+" "+match[1]], "%s: %s is in no part", name, match[1])
		}
	}
	require.Greater(t, seen, 1000)
}

func TestNoTestHasASwitchOrUnseededRandomnessOfItsOwn(t *testing.T) {
	root, _ := repository(t)
	rules := map[string]*regexp.Regexp{
		"use package tier": regexp.MustCompile(`\btesting\.Short\(|METAETCD_LONG|\b(t|tb|b)\.Skip(f|Now)?\(`),
		"use package seed, or say why not after `// unseeded:`": regexp.MustCompile(
			`[^.\w]rand\.(N|U?[Ii]nt(32|64)?N|Intn|U?[Ii]nt(32|63|64)|Float64|ExpFloat64|NormFloat64|Perm|Shuffle)\(`),
	}
	for name, text := range goFiles(t, root) {
		isTest := strings.HasSuffix(name, "_test.go") || strings.HasPrefix(name, "tests/") || strings.HasPrefix(name, "internal/testutil/")
		if !isTest || slices.Contains([]string{"tests/run", "internal/testutil/tier"}, path.Dir(name)) {
			continue
		}
		for i, line := range strings.Split(text, "\n") {
			if !strings.Contains(line, "rand.") && !strings.Contains(line, ".S") && !strings.Contains(line, "_LONG") {
				continue // the regular expressions take seconds for all lines
			}
			for advice, forbidden := range rules {
				if forbidden.MatchString(line) && !strings.Contains(line, "// unseeded: ") {
					t.Errorf("%s:%d: %s", name, i+1, advice)
				}
			}
		}
	}
}

func TestUntimedLeavesOutOnlyTheTimedBenchmarks(t *testing.T) {
	_, tests := repository(t)
	isTimed := func(t test) bool {
		return t.tier != tier.Quick && t.tier != tier.CI && strings.Contains(t.pkg.dir, "/bench")
	}
	for _, p := range parts {
		if chosen := choose(tests, p.has); len(chosen) > 0 {
			assert.Equal(t, p.isCalled("weekly") && !slices.ContainsFunc(chosen, isTimed), p.isCalled("untimed"), p.name)
		}
	}
}

func TestThePageNamesEveryPart(t *testing.T) {
	page, err := os.ReadFile("../../docs/maturity.md")
	require.NoError(t, err)
	for _, p := range parts {
		assert.True(t, strings.Contains(string(page), "`"+p.name+"`"), "docs/maturity.md does not name the part %s", p.name)
	}
}

func TestSmallButSlowPackagesStartFirst(t *testing.T) {
	_, tests := repository(t)
	var order []string
	for _, test := range tests {
		order = appendNew(order, test.pkg.dir)
	}
	assert.ElementsMatch(t, smallButSlow, order[:len(smallButSlow)])
}

// A directory that is renamed would otherwise hand its tests to a later part, or to none.
func TestEachEntryOfAPartHasATest(t *testing.T) {
	if build.Default.GOOS != "linux" {
		tier.NotApplicable(t, "the parts run on Linux")
	}
	_, tests := repository(t)
	for _, p := range parts {
		for _, entry := range p.in {
			assert.True(t, slices.ContainsFunc(tests, in{entry}.has), "the part %s has no test in %s", p.name, entry)
		}
	}
}

func TestWhichPartsRunATest(t *testing.T) {
	for _, row := range []struct {
		dir, name string
		tier      tier.Tier
		grows     bool
		want      string
	}{
		{dir: ".", name: "ExampleNew", tier: tier.Quick, want: "quick lowest"},
		{dir: "internal/clock", name: "TestA", tier: tier.Quick, want: "quick ci-race race lowest"},
		{dir: "internal/clock", name: "TestA", tier: tier.CI, grows: true, want: "ci race-library long-library"},
		{dir: "internal/clock", name: "BenchmarkA", tier: tier.Quick, grows: true, want: "bench-go"},
		{dir: "tests/client", name: "TestMetrics", tier: tier.CI, want: "ci canary"},
		{dir: "tests/releases", name: "TestA", tier: tier.Long, want: "releases"},
		{dir: "tests/nodes", name: "TestRandomFaults", tier: tier.Root, want: "soak"},
		{dir: "tests/nodes", name: "TestA", tier: tier.Root, want: "nodes"},
		{dir: "tests/nodes", name: "TestA", tier: tier.Debian, want: "hosts"},
	} {
		var got []string
		for _, p := range parts {
			if p.has(test{pkg: &goPackage{dir: row.dir, grows: row.grows}, name: row.name, tier: row.tier}) {
				got = append(got, p.name)
			}
		}
		assert.Equal(t, row.want, strings.Join(got, " "), "%+v", row)
	}
}

func TestReadingATestFile(t *testing.T) {
	read := func(source string) (*goPackage, map[string]tier.Tier, error) {
		file := filepath.Join(t.TempDir(), "a_test.go")
		require.NoError(t, os.WriteFile(file, []byte("package a\n"+source), 0o600))
		pkg := &goPackage{}
		tests, err := pkg.read(file)
		tiers := map[string]tier.Tier{}
		for _, test := range tests {
			tiers[test.name] = test.tier
		}
		return pkg, tiers, err
	}
	pkg, tiers, err := read("func TestMain(m *M) {}\nfunc Testify() {}\nfunc TestA(t *T) {}\n" +
		"func TestB(t *T) { tier.Set(t, tier.Root) }\nfunc ExampleC() {}\nfunc ExampleD() {\n// Output: d\n}\n")
	require.NoError(t, err)
	require.Equal(t, map[string]tier.Tier{"TestA": tier.Quick, "TestB": tier.Root, "ExampleD": tier.Quick}, tiers)
	require.False(t, pkg.grows)

	pkg, _, err = read("func rounds() int { return tier.Size(1, 2) }")
	require.NoError(t, err)
	require.True(t, pkg.grows)

	for _, misplaced := range []string{
		"func TestA(t *T) { t.Parallel(); tier.Set(t, tier.CI) }",
		"func TestA(t *T) { tier.Set(t, chosen) }",
		"func TestA(t *T) { tier.Set(t, tier.All) }",
		"func helper(t *T) { tier.Set(t, tier.CI) }",
	} {
		_, _, err := read(misplaced)
		require.ErrorContains(t, err, "a_test.go:2:", misplaced)
	}
}
