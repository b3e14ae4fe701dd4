// Package floor judges the figures of a benchmark.
//
// A floor is the worst value that a figure may have: a minimum for a rate, and
// a maximum for a latency or a size. Floors hold for a benchmark's default
// conditions only.
package floor

import (
	"errors"
	"flag"
	"fmt"
	"io"
	"slices"
	"strings"
	"text/tabwriter"
)

// Floor is the worst value that a figure may have. The zero value is no floor.
type Floor struct {
	side  string // atLeast, atMost or empty
	limit float64
}

const (
	atLeast = "at least"
	atMost  = "at most"
)

// AtLeast returns the floor of a figure for which more is better.
func AtLeast(limit float64) Floor { return Floor{atLeast, limit} }

// AtMost returns the floor of a figure for which less is better.
func AtMost(limit float64) Floor { return Floor{atMost, limit} }

func (f Floor) String() string { return fmt.Sprintf("%s %.4g", f.side, f.limit) }

// holds reports whether the value is good enough. NaN never is.
func (f Floor) holds(value float64) bool {
	if f.side == atMost {
		return value <= f.limit
	}
	return value >= f.limit
}

// neutral lists the flags that select figures or name places. Every other flag
// changes the conditions.
var neutral = []string{"run", "dir", "coordinator-dir", "chart"}

// Sheet collects the figures of one run.
type Sheet struct {
	selects bool     // -run is set
	changed []string // the flags that have changed the conditions
	figures []figure
}

type figure struct {
	name  string
	value float64
	floor Floor
}

// NewSheet returns the sheet of a run with the given flags, which are parsed.
// alsoNeutral names further flags that do not change the conditions.
func NewSheet(fs *flag.FlagSet, alsoNeutral ...string) *Sheet {
	s := &Sheet{}
	fs.Visit(func(f *flag.Flag) {
		s.selects = s.selects || f.Name == "run"
		if !slices.Contains(neutral, f.Name) && !slices.Contains(alsoNeutral, f.Name) {
			s.changed = append(s.changed, "-"+f.Name)
		}
	})
	return s
}

// Add records a figure, unless it has no floor.
func (s *Sheet) Add(name string, value float64, f Floor) {
	if f != (Floor{}) {
		s.figures = append(s.figures, figure{name, value, f})
	}
}

// Judge prints each figure beside its floor. Under the default conditions, it
// fails if a figure misses its floor, or a known miss its ceiling, or if a whole run
// has no figure.
func (s *Sheet) Judge(out io.Writer) error {
	judged := len(s.changed) == 0
	var missed []error
	w := tabwriter.NewWriter(out, 0, 0, 2, ' ', 0)
	if len(s.figures) > 0 {
		fmt.Fprintln(w, "\nfigure\tmeasured\tgoal")
	}
	for _, f := range s.figures {
		verdict, required := "", f.floor
		known, isKnown := knownMisses[f.name]
		if isKnown {
			required.limit = known.ceiling
		}
		switch {
		case !judged || f.floor.holds(f.value):
		case required.holds(f.value):
			verdict = fmt.Sprintf("  known miss, %s: %s", required, known.cause)
		default:
			verdict = "  MISSED"
			missed = append(missed, fmt.Errorf("%s is %.4g, but must be %s", f.name, f.value, required))
		}
		fmt.Fprintf(w, "%s\t%.2f\t%s%s\n", f.name, f.value, f.floor, verdict)
	}
	switch {
	case !judged:
		fmt.Fprintf(w, "\nThe goals do not apply with %s.\n", strings.Join(s.changed, ", "))
	case len(s.figures) == 0 && !s.selects:
		missed = append(missed, errors.New("no figure that has a floor was measured"))
	}
	return errors.Join(append(missed, w.Flush())...)
}
