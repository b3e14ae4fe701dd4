package cli

import (
	"fmt"
	"io"
	"sync/atomic"
	"time"

	"github.com/cheggaaa/pb/v3"
)

// Progress reports the progress of a long operation, and its time left, as a bar on a
// terminal and as periodic lines elsewhere. It is safe for concurrent use.
type Progress struct {
	out   io.Writer
	what  string
	began time.Time
	total atomic.Int64
	n     atomic.Int64
	bar   *pb.ProgressBar // nil if out is not a terminal
	quit  chan struct{}
	ended chan struct{}
}

const lineInterval = 10 * time.Second

// The layouts on a terminal. Without a total there is no percentage to show.
const (
	counter pb.ProgressBarTemplate = `{{string . "what"}}: {{counters .}} in {{etime .}}`
	bar     pb.ProgressBarTemplate = `{{string . "what"}}: {{counters .}} {{bar .}} {{percent .}} in {{etime .}}{{string . "left"}}`
)

// NewProgress starts reporting until Done is called. what names the units, and
// total is their number, or 0 if unknown.
func NewProgress(out io.Writer, what string, total int64) *Progress {
	return newProgressSince(time.Now(), out, what, total)
}

func newProgressSince(began time.Time, out io.Writer, what string, total int64) *Progress {
	p := &Progress{out: out, what: what, began: began, quit: make(chan struct{}), ended: make(chan struct{})}
	if IsTerminal(out) {
		p.bar = pb.New64(0).SetTemplate(counter).SetWriter(out).Set("what", what)
		p.SetTotal(total)
		p.bar.Start()
		return p
	}
	p.SetTotal(total)
	go p.lines()
	return p
}

// SetTotal replaces the number of units.
func (p *Progress) SetTotal(total int64) {
	p.AddTotal(total - p.total.Load())
	if p.bar != nil { // Add may have raised its total
		p.bar.SetTotal(total)
	}
}

// AddTotal records that there are n more units.
func (p *Progress) AddTotal(n int64) {
	total := p.total.Add(n)
	if p.bar == nil || n == 0 {
		return
	}
	p.bar.AddTotal(n)
	if total == n {
		p.bar.SetTemplate(bar)
	}
}

// Add records that n more units are done.
func (p *Progress) Add(n int64) {
	done := p.n.Add(n)
	if p.bar == nil {
		return
	}
	total := p.total.Load()
	if total > 0 && done > total { // keys were added after they were counted
		p.bar.AddTotal(min(n, done-total))
	}
	p.bar.Add64(n).Set("left", timeLeft(p.began, done, total-done))
}

// timeLeft returns the end of a line of progress, such as ", 5s left". It is empty if
// nothing has been done since began, or nothing is left.
func timeLeft(began time.Time, done, left int64) string {
	if done <= 0 || left <= 0 {
		return ""
	}
	estimate := time.Duration(float64(time.Since(began)) * float64(left) / float64(done))
	return fmt.Sprintf(", %s left", max(estimate.Round(time.Second), time.Second))
}

// Done prints the final count and stops reporting.
func (p *Progress) Done() {
	if p.bar != nil {
		p.bar.Set("left", "").Finish()
		return
	}
	close(p.quit)
	<-p.ended
	fmt.Fprintln(p.out, p.count())
}

func (p *Progress) lines() {
	defer close(p.ended)
	tick := time.NewTicker(lineInterval)
	defer tick.Stop()
	for {
		select {
		case <-tick.C:
			done, total := p.n.Load(), p.total.Load()
			rest := timeLeft(p.began, done, total-done)
			if total > 0 && done == total { // It has work left that it does not count.
				rest = ", finishing"
			}
			fmt.Fprintln(p.out, p.count()+rest)
		case <-p.quit:
			return
		}
	}
}

func (p *Progress) count() string {
	if total := p.total.Load(); total > 0 {
		return fmt.Sprintf("%s: %d of %d", p.what, p.n.Load(), total)
	}
	return fmt.Sprintf("%s: %d", p.what, p.n.Load())
}
