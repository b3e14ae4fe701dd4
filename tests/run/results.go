package main

import (
	"bufio"
	"cmp"
	"encoding/json"
	"fmt"
	"io"
	"maps"
	"path"
	"slices"
	"strings"

	"github.com/metaetcd/metaetcd/internal/testutil/tier"
)

// event is a line of go test -json.
type event struct {
	Action, Package, Test, Output string
	Elapsed                       float64
}

// id names a top-level test, or with an empty name what its package printed
// outside any test.
type id struct{ pkg, name string }

// results judges the output of go test. It is stricter than go test: a planned
// test that is skipped, or does not run at all, has failed.
type results struct {
	out     io.Writer
	verbose bool
	awaited string // a text that must be logged, and has not been yet

	planned map[id]bool
	output  map[id]*strings.Builder // of the tests that are running
	excused map[id]bool             // tests and subtests that are not applicable
	skipped map[id]bool             // tests that were skipped without that excuse, wholly or in part
	seconds map[id]float64          // of the planned tests that have ended

	passed        int
	failures      []string
	notApplicable []string
}

func newResults(out io.Writer, verbose bool, planned []test) *results {
	r := &results{
		out: out, verbose: verbose, planned: map[id]bool{}, output: map[id]*strings.Builder{},
		excused: map[id]bool{}, skipped: map[id]bool{}, seconds: map[id]float64{},
	}
	for _, t := range planned {
		if t.isBenchmark() {
			r.planned[id{t.pkg.path, ""}] = true // go test gives no verdict on a benchmark
		} else {
			r.planned[id{t.pkg.path, t.name}] = true
		}
	}
	return r
}

func (r *results) read(stream io.Reader) {
	for lines := bufio.NewReader(stream); ; {
		line, err := lines.ReadBytes('\n')
		var e event
		if json.Unmarshal(line, &e) == nil {
			r.take(e)
		} else {
			_, _ = r.out.Write(line)
		}
		if err != nil {
			return
		}
	}
}

func (r *results) take(e event) {
	name, _, _ := strings.Cut(e.Test, "/")
	top := id{e.Package, name}
	switch e.Action {
	case "build-output":
		fmt.Fprint(r.out, e.Output)
	case "output":
		r.record(top, e)
	case "skip":
		if e.Test != "" && !r.isExcused(e) {
			r.skipped[top] = true
		}
		fallthrough
	case "pass", "fail":
		switch e.Test {
		case "":
			r.endPackage(e)
		case name:
			r.endTest(top, e)
		}
	}
}

// isExcused reports whether a test, or one above it, has logged that it is not
// applicable. The latter excuses the skips of another project's subtests.
func (r *results) isExcused(e event) bool {
	for name := e.Test; name != "." && name != "/"; name = path.Dir(name) {
		if r.excused[id{e.Package, name}] {
			return true
		}
	}
	return false
}

func (r *results) record(top id, e event) {
	if _, reason, ok := strings.Cut(e.Output, tier.NotApplicableMark); ok {
		r.excused[id{e.Package, e.Test}] = true
		r.notApplicable = append(r.notApplicable, fmt.Sprintf("%s %s: %s", e.Package, e.Test, strings.TrimSpace(reason)))
	}
	if strings.Contains(e.Output, r.awaited) {
		r.awaited = ""
	}
	if r.verbose {
		fmt.Fprint(r.out, e.Output)
		return
	}
	if r.output[top] == nil {
		r.output[top] = &strings.Builder{}
	}
	if !strings.HasPrefix(e.Output, "=== PAUSE") && !strings.HasPrefix(e.Output, "=== CONT") {
		r.output[top].WriteString(e.Output)
	}
}

func (r *results) endTest(t id, e event) {
	switch {
	case e.Action == "fail":
		r.fail(t, "failed")
	case !r.planned[t]: // It only shares its name with a planned test of another package.
	case r.skipped[t]:
		r.fail(t, "was skipped, or a subtest was")
	case e.Action == "pass":
		r.passed++
	}
	if r.planned[t] {
		r.seconds[t] = e.Elapsed
	}
	delete(r.output, t)
}

func (r *results) endPackage(e event) {
	whole := id{e.Package, ""}
	if e.Action != "fail" {
		fmt.Fprintf(r.out, "ok  \t%s\t%.1fs\n", e.Package, e.Elapsed)
		if r.planned[whole] {
			r.endTest(whole, e)
		}
		return
	}
	// After a crash or a timeout, the explanation is among the output of the
	// tests that were running.
	for t := range r.output {
		if t.pkg == e.Package && t != whole {
			r.show(t)
		}
	}
	r.fail(whole, "failed")
}

func (r *results) fail(t id, how string) {
	r.show(t)
	r.failures = append(r.failures, strings.Join(strings.Fields(t.pkg+" "+t.name+" "+how), " "))
}

func (r *results) show(t id) {
	if text := r.output[t]; text != nil {
		fmt.Fprint(r.out, text)
	}
	delete(r.output, t)
}

// summarize prints the verdict, after the given number of slowest tests, and
// reports whether everything that was planned has passed.
func (r *results) summarize(slowest int) bool {
	missing := map[string][]string{} // by package
	for t := range r.planned {
		if _, ended := r.seconds[t]; !ended {
			missing[t.pkg] = append(missing[t.pkg], t.name)
		}
	}
	for _, pkg := range slices.Sorted(maps.Keys(missing)) {
		r.failures = append(r.failures, fmt.Sprintf("%s did not run %d tests to their end, such as %s",
			pkg, len(missing[pkg]), slices.Min(missing[pkg])))
	}
	if r.awaited != "" {
		r.failures = append(r.failures, fmt.Sprintf("no test logged %q, so the mode had no effect", r.awaited))
	}

	ended := slices.SortedFunc(maps.Keys(r.seconds), func(a, b id) int { return cmp.Compare(r.seconds[b], r.seconds[a]) })
	for _, t := range ended[:min(slowest, len(ended))] {
		fmt.Fprintf(r.out, "%7.1fs  %s %s\n", r.seconds[t], t.pkg, t.name)
	}
	for _, line := range r.notApplicable {
		fmt.Fprintln(r.out, "not applicable:", line)
	}
	for _, line := range r.failures {
		fmt.Fprintln(r.out, "FAIL:", line)
	}
	fmt.Fprintf(r.out, "%d passed, %d failed\n", r.passed, len(r.failures))
	return len(r.failures) == 0
}
