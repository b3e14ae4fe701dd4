package backup

import (
	"errors"
	"fmt"
	"regexp"
	"strconv"
	"strings"
	"time"

	"github.com/spf13/pflag"

	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/cli"
)

// Point chooses the state to restore, by a revision or by a time. Without either, it
// means the newest state.
type Point struct {
	Revision int64
	Time     time.Time
	// Members are the members whose keys are needed, or nil for all. The newest state
	// must have their newest keys.
	Members []string
}

// PointFlags are --to-revision and --to-time.
type PointFlags struct {
	revision int64
	time     *TimeFlag
}

// AddPointFlags adds --to-revision and --to-time.
func AddPointFlags(fs *pflag.FlagSet) *PointFlags {
	f := &PointFlags{}
	fs.Func("to-revision", "restore this `revision` of a continuous backup (default: the newest)", func(text string) (err error) {
		if f.revision, err = strconv.ParseInt(text, 10, 64); err != nil || f.revision <= 0 {
			return errors.New("want a revision above 0")
		}
		return nil
	})
	f.time = AddTimeFlag(fs, "to-time", "restore what a continuous backup had received by this `time`, such as 2026-01-02T15:04:05Z")
	return f
}

// Point validates the flags, and returns what they choose.
func (f *PointFlags) Point() (Point, error) {
	t, err := f.time.Time()
	if err == nil && f.revision != 0 && !t.IsZero() {
		err = cli.Usagef("give either --to-revision or --to-time")
	}
	return Point{Revision: f.revision, Time: t}, err
}

// TimeFlag is a flag that takes a time. It is parsed after the command line,
// whose errors hide every word with a colon as a possible password.
type TimeFlag struct {
	name, text string
	given      bool
}

// AddTimeFlag adds a flag that takes a time.
func AddTimeFlag(fs *pflag.FlagSet, name, usage string) *TimeFlag {
	f := &TimeFlag{name: name}
	fs.Func(name, usage, func(text string) error {
		f.text, f.given = strings.TrimSpace(text), true
		return nil
	})
	return f
}

// likeATime matches a text that is safe to repeat in an error.
var likeATime = regexp.MustCompile(`^[0-9TZ:+,. /-]*$`)

// Time returns the flag's time, or the zero time if it was not given. It takes
// RFC 3339, and the forms of the log, of date(1) and of git.
func (f *TimeFlag) Time() (time.Time, error) {
	if !f.given {
		return time.Time{}, nil
	}
	text := f.text
	if !strings.Contains(text, "T") {
		text = strings.Replace(text, " ", "T", 1)
	}
	for _, zone := range []string{"Z07:00", "Z0700", "Z07", " Z07:00", " Z0700"} {
		if t, err := time.Parse("2006-01-02T15:04:05"+zone, text); err == nil && !t.IsZero() {
			return t, nil
		}
	}
	flag := "--" + f.name
	if likeATime.MatchString(f.text) {
		flag += fmt.Sprintf(" %.40q", f.text)
	}
	return time.Time{}, cli.Usagef("%s: want a time with its zone, like 2026-01-02T15:04:05Z or 2026-01-02T16:04:05+01:00", flag)
}

// IsZero reports whether p means the newest state.
func (p Point) IsZero() bool { return p.Revision == 0 && p.Time.IsZero() }

// String implements fmt.Stringer.
func (p Point) String() string {
	switch {
	case p.Revision != 0:
		return fmt.Sprintf("revision %d", p.Revision)
	case !p.Time.IsZero():
		return "the state of " + ShowTime(p.Time)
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
