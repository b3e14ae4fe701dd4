// Package seed gives each test its own source of randomness, and logs the command
// that repeats it. The repetition draws the same numbers; goroutines that share
// a source may receive them in another order.
package seed

import (
	"flag"
	"fmt"
	"hash/fnv"
	"math/rand/v2"
	"os"
	"strconv"
	"strings"
	"sync"
	"testing"

	"github.com/metaetcd/metaetcd/internal/testutil/tier"
)

// Variable is the environment variable that fixes the seed of a run, from which
// each test's own seed follows.
const Variable = "METAETCD_SEED"

// Of returns the test's seed.
func Of(tb testing.TB) uint64 {
	tb.Helper()
	return of(tb).seed
}

// Rand returns the test's generator, which is safe for concurrent use.
func Rand(tb testing.TB) *rand.Rand {
	tb.Helper()
	return of(tb).generator
}

// N returns a number in [0, n) from the test's generator, as [rand.N] does.
func N[Int ~int | ~int32 | ~int64](tb testing.TB, n Int) Int {
	tb.Helper()
	return Int(Rand(tb).Int64N(int64(n)))
}

// OneOf draws a choice. Repeating one makes it more likely.
func OneOf[T any](random *rand.Rand, choices ...T) T { return choices[random.IntN(len(choices))] }

// New returns a generator that is safe for concurrent use. It serves code that
// has a seed but no test, such as a process that a test has started.
func New(seed uint64) *rand.Rand {
	return rand.New(&lockedSource{source: rand.NewPCG(seed, 0)})
}

type lockedSource struct {
	mu     sync.Mutex
	source rand.Source
}

func (s *lockedSource) Uint64() uint64 {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.source.Uint64()
}

type randomness struct {
	seed      uint64
	generator *rand.Rand
}

var (
	mu     sync.Mutex
	byTest = map[testing.TB]randomness{}
	// rounds counts the tests of each name. Under -count, and in a loop of
	// synctest bubbles, several have one name and must not draw the same numbers.
	rounds = map[string]int{}
)

var runSeed = sync.OnceValues(func() (uint64, error) {
	if text := os.Getenv(Variable); text != "" {
		return strconv.ParseUint(text, 10, 64)
	}
	return uint64(rand.Uint32()), nil // unseeded: this is the seed
})

func of(tb testing.TB) randomness {
	tb.Helper()
	mu.Lock()
	defer mu.Unlock()
	if r, ok := byTest[tb]; ok {
		return r
	}
	run, err := runSeed()
	if err != nil {
		tb.Fatalf("%s must be a whole number: %v", Variable, err)
	}
	rounds[tb.Name()]++
	hash := fnv.New64a()
	fmt.Fprintln(hash, run, tb.Name(), rounds[tb.Name()])
	r := randomness{seed: hash.Sum64(), generator: New(hash.Sum64())}
	byTest[tb] = r
	tb.Cleanup(func() { // a test that has ended still refers to all that its cleanups have used
		mu.Lock()
		defer mu.Unlock()
		delete(byTest, tb)
	})
	tb.Logf("to repeat: %s", command(run, tb.Name()))
	return r
}

// command returns the shell command that runs a test again with a run's seed.
func command(run uint64, test string) string {
	words := []string{fmt.Sprintf("%s=%d", Variable, run)}
	for _, setting := range os.Environ() {
		name, value, _ := strings.Cut(setting, "=")
		if name == tier.Switch || strings.HasPrefix(name, "METAETCDTEST_") {
			words = append(words, name+"="+quote(value))
		}
	}
	top, _, _ := strings.Cut(test, "/")
	words = append(words, "go test -C", quote(packageDir), "-run", quote("^"+top+"$"))
	if count := flag.Lookup("test.count"); count != nil {
		words = append(words, "-count", count.Value.String())
	}
	return strings.Join(words, " ")
}

// packageDir is where go test started the tests. A test may change directory.
var packageDir, _ = os.Getwd()

func quote(word string) string {
	return "'" + strings.ReplaceAll(word, "'", `'\''`) + "'"
}
