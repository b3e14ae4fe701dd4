package main

import (
	"context"
	"fmt"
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

func TestPartsAndTiersHaveTheSameNames(t *testing.T) {
	for _, known := range tier.Known {
		assert.True(t, slices.ContainsFunc(parts, func(p part) bool { return p.isCalled(string(known)) }), "no part is called %s", known)
	}
	for _, p := range parts {
		repeatsUsualTests := p.tier == tier.Quick || p.tier == tier.CI
		assert.True(t, repeatsUsualTests || p.isCalled(string(p.tier)), "the part %s has the tier %s", p.name, p.tier)
	}
}

func TestUntimedLeavesOutOnlyTheTimedBenchmarks(t *testing.T) {
	_, tests := repository(t)
	isTimed := func(t test) bool { return !isUsual(t) && !t.isBenchmark() && strings.Contains(t.pkg.dir, "/bench") }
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

func TestTheSampleRotatesWithTheCommit(t *testing.T) {
	_, tests := repository(t)
	drawn := map[string]bool{}
	for commit := range 100 {
		p, sample := drawSample(fmt.Sprint(commit), tests)
		_, again := drawSample(fmt.Sprint(commit), tests)
		require.Equal(t, sample, again)
		require.Len(t, sample, p.sample)
		drawn[p.name] = true
	}
	for _, p := range parts {
		assert.Equal(t, p.sample > 0, drawn[p.name], p.name)
	}
}

func TestEachCommitRacesAShareOfEveryPackage(t *testing.T) {
	_, tests := repository(t)
	raced := choose(tests, quickRace.has)
	perPackage := func(tests []test) map[string]int {
		counts := map[string]int{}
		for _, test := range tests {
			counts[test.pkg.path]++
		}
		return counts
	}
	drawn := map[string]bool{}
	for commit := range 30 {
		share := drawRaced(fmt.Sprint(commit), tests)
		counts := perPackage(share)
		for name, all := range perPackage(raced) {
			require.InDelta(t, float64(all)/raceShares, counts[name], 0.99, name)
		}
		for _, test := range share {
			drawn[test.String()] = true
		}
	}
	require.Len(t, drawn, len(raced))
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
		"func TestB(t *T) { tier.Set(t, tier.KubeStorage) }\nfunc ExampleC() {}\nfunc ExampleD() {\n// Output: d\n}\n")
	require.NoError(t, err)
	require.Equal(t, map[string]tier.Tier{"TestA": tier.Quick, "TestB": tier.KubeStorage, "ExampleD": tier.Quick}, tiers)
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
