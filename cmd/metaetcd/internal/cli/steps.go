package cli

import (
	"fmt"
	"io"
	"time"

	"github.com/cheggaaa/pb/v3"
)

// Steps reports the progress of an operation of several steps, with the time that
// the current one has left. A terminal gets a bar for each step, and any other
// output periodic lines. It is not safe for concurrent use.
type Steps struct {
	out  io.Writer
	unit string

	step        string // empty between steps
	done, total int64
	began       time.Time
	doneAtFirst int64 // a step may continue the work of an earlier run

	bar       *pb.ProgressBar // nil if out is not a terminal
	printed   string
	printedAt time.Time
}

const stepBar pb.ProgressBarTemplate = `{{string . "line"}} {{bar .}} {{percent .}}`

// NewSteps returns a Steps that counts in unit, such as "keys".
func NewSteps(out io.Writer, unit string) *Steps { return &Steps{out: out, unit: unit} }

// Update reports the progress of a step, and ends the previous one if that is
// another. Call it regularly.
func (s *Steps) Update(step string, done, total int64) {
	if step != s.step {
		s.End()
		s.step, s.began, s.doneAtFirst, s.printedAt = step, time.Now(), done, time.Time{}
		if IsTerminal(s.out) {
			s.bar = pb.New64(total).SetTemplate(stepBar).SetWriter(s.out).Set(pb.Static, true).Start()
		}
	}
	if done < s.done { // the step has started over
		s.began, s.doneAtFirst = time.Now(), done
	}
	s.done, s.total = done, total
	switch {
	case s.bar != nil:
		s.print()
	case time.Since(s.printedAt) < lineInterval:
	case total > 0 && done >= total && s.line() == s.printed: // It has work left that it does not count.
		s.printedAt = time.Now()
		fmt.Fprintf(s.out, "%s, finishing\n", s.printed)
	default:
		s.print()
	}
}

// End ends the current step, if any, so that the caller can write to the output.
func (s *Steps) End() {
	if s.step == "" {
		return
	}
	if s.bar != nil {
		fmt.Fprintln(s.out)
	} else if s.line() != s.printed {
		s.print()
	}
	*s = *NewSteps(s.out, s.unit)
}

// Complete is End for a step that is known to have done all its work.
func (s *Steps) Complete() {
	if s.step != "" {
		s.Update(s.step, s.total, s.total)
	}
	s.End()
}

func (s *Steps) print() {
	s.printed, s.printedAt = s.line(), time.Now()
	if s.bar == nil {
		fmt.Fprintln(s.out, s.printed)
		return
	}
	// The bar has no percentage for a total of 0.
	s.bar.Set("line", s.printed).SetTotal(max(s.total, 1)).SetCurrent(s.done).Write()
}

func (s *Steps) line() string {
	line := fmt.Sprintf("%s: %d of %d %s", s.step, s.done, s.total, s.unit)
	return line + timeLeft(s.began, s.done-s.doneAtFirst, s.total-s.done)
}
