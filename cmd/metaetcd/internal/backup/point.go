package backup

import (
	"errors"
	"fmt"
	"strconv"
	"strings"
	"time"

	"github.com/spf13/pflag"

	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/cli"
)

// Point chooses the state to restore. At most one field is set, and the zero
// value means the newest state.
type Point struct {
	Revision int64
	Time     time.Time
}

// AddFlags adds --to-revision and --to-time.
func (p *Point) AddFlags(fs *pflag.FlagSet) {
	fs.Func("to-revision", "restore this `revision` of a continuous backup (default: the newest)", p.setRevision)
	fs.Func("to-time", "restore what a continuous backup had received by this `time`, such as 2026-01-02T15:04:05Z",
		p.setTime)
}

func (p *Point) setRevision(text string) (err error) {
	if p.Revision, err = strconv.ParseInt(text, 10, 64); err != nil || p.Revision <= 0 {
		return errors.New("want a revision above 0")
	}
	return nil
}

func (p *Point) setTime(text string) (err error) {
	p.Time, err = time.Parse(time.RFC3339, strings.Replace(strings.TrimSpace(text), " ", "T", 1))
	if err != nil || p.Time.IsZero() {
		return errors.New("want a time with its zone, like 2026-01-02T15:04:05Z or 2026-01-02T16:04:05+01:00")
	}
	return nil
}

// Check validates the flags.
func (p Point) Check() error {
	if p.Revision != 0 && !p.Time.IsZero() {
		return cli.Usagef("give either --to-revision or --to-time")
	}
	return nil
}

// IsZero reports whether p means the newest state.
func (p Point) IsZero() bool { return p.Revision == 0 && p.Time.IsZero() }

// String implements fmt.Stringer.
func (p Point) String() string {
	switch {
	case p.Revision != 0:
		return fmt.Sprintf("revision %d", p.Revision)
	case !p.Time.IsZero():
		return "the state of " + showTime(p.Time)
	}
	return "the newest state"
}

// compare returns the sign of p minus at.
func (p Point) compare(at position) int {
	switch {
	case p.Revision != 0:
		return position{revision: p.Revision}.compare(position{revision: at.revision})
	case !p.Time.IsZero():
		return p.Time.Compare(at.time)
	}
	return 1
}

// includes reports whether the state at p has what happened at a position.
func (p Point) includes(at position) bool { return p.compare(at) >= 0 }

func (p Point) within(first, last position) bool { return p.includes(first) && p.compare(last) <= 0 }
