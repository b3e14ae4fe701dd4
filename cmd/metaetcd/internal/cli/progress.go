package cli

import (
	"fmt"
	"io"
	"sync"
	"time"

	"github.com/cheggaaa/pb/v3"
	"github.com/dustin/go-humanize"
)

// Progress reports the progress of a long operation, and its time left, as a bar on a
// terminal and as periodic lines elsewhere. It is safe for concurrent use.
type Progress struct {
	out   io.Writer
	what  string
	unit  string // follows the count of a step; empty otherwise
	scale int64  // how many of done and total are one in the output

	mu          sync.Mutex
	done, total int64
	began       time.Time
	doneAtFirst int64           // when it began
	next        *time.Timer     // makes the next report; nil until it is shown
	bar         *pb.ProgressBar // nil if out is not a terminal
	printed     string          // the last line of report
	ended       bool
}

const (
	lineInterval = 10 * time.Second
	barInterval  = 200 * time.Millisecond
	lateAfter    = 5 * time.Second
)

// The layouts on a terminal. Without a total there is no percentage to show.
const (
	counter pb.ProgressBarTemplate = `{{string . "what"}}: {{counters .}} in {{etime .}}`
	bar     pb.ProgressBarTemplate = `{{string . "what"}}: {{counters .}} {{bar .}} {{percent .}} in {{etime .}}{{string . "left"}}`
	stepBar pb.ProgressBarTemplate = `{{string . "count"}}{{string . "left"}} {{bar .}} {{percent .}}`
)

// NewProgress starts reporting until Done is called. what names the units, and
// total is their number, or 0 if unknown.
func NewProgress(out io.Writer, what string, total int64) *Progress {
	p := NewLateProgress(out, what, total)
	p.mu.Lock()
	defer p.mu.Unlock()
	p.show()
	return p
}

// NewLateProgress is NewProgress for work that is usually over at once. It prints
// nothing during the first seconds, or if out is nil.
func NewLateProgress(out io.Writer, what string, total int64) *Progress {
	return &Progress{out: out, what: what, total: total, scale: 1, began: time.Now()}
}

// NewByteProgress is NewLateProgress for bytes. It prints megabytes.
func NewByteProgress(out io.Writer, verb string, bytes int64) *Progress {
	p := NewLateProgress(out, "MB "+verb, bytes)
	p.scale = humanize.MByte
	return p
}

// NewStep is NewProgress for one of several steps, which it announces at once. unit is
// what it counts, such as "keys", and done is the work of earlier runs.
func NewStep(out io.Writer, step, unit string, done, total int64) *Progress {
	p := &Progress{out: out, what: step, unit: unit, scale: 1, done: done, doneAtFirst: done, total: total, began: time.Now()}
	p.mu.Lock()
	defer p.mu.Unlock()
	p.show()
	p.report("")
	return p
}

func (p *Progress) isStep() bool { return p.unit != "" }

// Add records that n more units are done.
func (p *Progress) Add(n int64) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.done += n
	if p.next == nil && p.out != nil && time.Since(p.began) >= lateAfter {
		p.show()
	}
}

// Write adds the length of b.
func (p *Progress) Write(b []byte) (int, error) {
	p.Add(int64(len(b)))
	return len(b), nil
}

// Set replaces the number of units that are done.
func (p *Progress) Set(done int64) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if done < p.done { // the work has started over
		p.began, p.doneAtFirst = time.Now(), done
	}
	p.done = done
}

// AddTotal records that there are n more units.
func (p *Progress) AddTotal(n int64) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.total += n
}

// SetTotal replaces the number of units.
func (p *Progress) SetTotal(total int64) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.total = total
}

// Done prints the final count and stops reporting.
func (p *Progress) Done() {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.ended = true
	if p.next == nil {
		return
	}
	p.next.Stop()
	switch {
	case p.bar != nil:
		p.bar.Finish()
		p.report("")
	case !p.isStep():
		p.report("")
	case p.count()+p.timeLeft() != p.printed:
		p.report(p.timeLeft()) // A later run may continue the step.
	}
}

// show starts the periodic reports. It and the methods below need p.mu.
func (p *Progress) show() {
	interval := lineInterval
	if IsTerminal(p.out) {
		interval = barInterval
		p.bar = pb.New64(0).SetWriter(p.out).Set("what", p.what).Set(pb.Static, true).Start()
	}
	p.next = time.AfterFunc(interval, func() {
		p.mu.Lock()
		defer p.mu.Unlock()
		if p.ended {
			return
		}
		p.next.Reset(interval)
		if p.bar == nil && p.total > 0 && p.done == p.total { // It has work left that it does not count.
			fmt.Fprintln(p.out, p.count()+", finishing")
			return
		}
		p.report(p.timeLeft())
	})
}

// report prints a line, or draws the bar.
func (p *Progress) report(timeLeft string) {
	if p.bar == nil {
		p.printed = p.count() + timeLeft
		fmt.Fprintln(p.out, p.printed)
		return
	}
	done, total := p.done/p.scale, p.total/p.scale
	switch {
	case p.isStep():
		p.bar.SetTemplate(stepBar).SetTotal(max(total, 1))
	case total > 0:
		p.bar.SetTemplate(bar).SetTotal(max(total, done)) // Keys may be added after they were counted.
	default:
		p.bar.SetTemplate(counter).SetTotal(0)
	}
	p.bar.SetCurrent(done).Set("count", p.count()).Set("left", timeLeft).Write()
}

func (p *Progress) count() string {
	done, total := p.done/p.scale, p.total/p.scale
	switch {
	case p.isStep():
		return fmt.Sprintf("%s: %d of %d %s", p.what, done, total, p.unit)
	case total > 0:
		return fmt.Sprintf("%s: %d of %d", p.what, done, total)
	}
	return fmt.Sprintf("%s: %d", p.what, done)
}

// timeLeft returns the end of a report, such as ", 5s left". It is empty if this run
// has done nothing yet, or nothing is left.
func (p *Progress) timeLeft() string {
	done, left := p.done-p.doneAtFirst, p.total-p.done
	if done <= 0 || left <= 0 {
		return ""
	}
	estimate := time.Duration(float64(time.Since(p.began)) * float64(left) / float64(done))
	return fmt.Sprintf(", %s left", max(estimate.Round(time.Second), time.Second))
}
