package main

import (
	"fmt"
	"io"
	"slices"
	"time"

	"github.com/metaetcd/metaetcd/tests/internal/upstream"
)

// tailBytes is how much of a failed test's output is printed.
const tailBytes = 8 << 10

// comparison is the result of one package. Its counts include subtests.
type comparison struct {
	meta      *upstream.Outcomes
	revisions int64              // that the tests wrote to the meta cluster
	plain     *upstream.Outcomes // of the tests that failed on meta
	took      time.Duration
}

// failed returns the tests that failed on the meta cluster, or that began and
// never ended because the package crashed or timed out.
func (c *comparison) failed() (names []string) {
	for name := range c.meta.Output {
		if v := c.meta.Verdict[name]; name != "" && v != upstream.Pass && v != upstream.Skip {
			names = append(names, name)
		}
	}
	slices.Sort(names)
	return names
}

// differs reports whether a test that failed on the meta cluster is our fault.
// A crash always is, because it hides the remaining tests.
func (c *comparison) differs(name string) bool {
	return c.meta.Verdict[name] != upstream.Fail || c.plain.Verdict[name] != upstream.Fail
}

func (c *comparison) print(w io.Writer, pkg string, verbose bool) {
	failed := c.failed()
	fmt.Fprintf(w, "%-26s %4d passed, %d failed, %d skipped; %d revisions; %s\n",
		pkg, c.meta.Count(upstream.Pass), len(failed), c.meta.Count(upstream.Skip), c.revisions, c.took.Round(time.Second))
	for _, name := range failed {
		verdict := "fails on a plain etcd too"
		if c.differs(name) {
			verdict = "DIFFERS from a plain etcd"
		}
		fmt.Fprintf(w, "  %s: %s\n", name, verdict)
		if out := c.meta.Output[name]; verbose || c.differs(name) {
			fmt.Fprintln(w, out[max(0, len(out)-tailBytes):])
		}
	}
}

func (c *comparison) err() error {
	different := slices.DeleteFunc(c.failed(), func(name string) bool { return !c.differs(name) })
	if len(different) > 0 {
		return fmt.Errorf("%d tests differ from a plain etcd", len(different))
	}
	return nil
}
