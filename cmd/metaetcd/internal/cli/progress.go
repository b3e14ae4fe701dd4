package cli

import (
	"fmt"
	"io"
	"sync/atomic"
	"time"

	"github.com/cheggaaa/pb/v3"
)

// Progress reports the progress of a long operation, as a bar on a terminal and
// as periodic lines elsewhere. It is safe for concurrent use.
type Progress struct {
	out   io.Writer
	what  string
	total int64
	n     atomic.Int64
	bar   *pb.ProgressBar // nil if out is not a terminal
	quit  chan struct{}
	ended chan struct{}
}

const lineInterval = 10 * time.Second

// The layouts on a terminal. Without a total there is no percentage to show.
const (
	counter pb.ProgressBarTemplate = `{{string . "what"}}: {{counters .}} in {{etime .}}`
	bar     pb.ProgressBarTemplate = `{{string . "what"}}: {{counters .}} {{bar .}} {{percent .}} in {{etime .}}`
)

// NewProgress starts reporting until Done is called. what names the units, and
// total is their number, or 0 if unknown.
func NewProgress(out io.Writer, what string, total int64) *Progress {
	p := &Progress{out: out, what: what, total: total, quit: make(chan struct{}), ended: make(chan struct{})}
	if isTerminal(out) {
		layout := counter
		if total > 0 {
			layout = bar
		}
		p.bar = pb.New64(total).SetTemplate(layout).SetWriter(out).Set("what", what).Start()
		close(p.ended)
		return p
	}
	go p.lines()
	return p
}

// Add records that n more units are done.
func (p *Progress) Add(n int64) {
	done := p.n.Add(n)
	if p.bar == nil {
		return
	}
	if p.total > 0 && done > p.total { // keys were added after they were counted
		p.bar.AddTotal(min(n, done-p.total))
	}
	p.bar.Add64(n)
}

// Done prints the final count and stops reporting.
func (p *Progress) Done() {
	if p.bar != nil {
		p.bar.Finish()
		return
	}
	close(p.quit)
	<-p.ended
	p.line()
}

func (p *Progress) lines() {
	defer close(p.ended)
	tick := time.NewTicker(lineInterval)
	defer tick.Stop()
	for {
		select {
		case <-tick.C:
			p.line()
		case <-p.quit:
			return
		}
	}
}

func (p *Progress) line() {
	if p.total == 0 {
		fmt.Fprintf(p.out, "%s: %d\n", p.what, p.n.Load())
		return
	}
	fmt.Fprintf(p.out, "%s: %d of %d\n", p.what, p.n.Load(), p.total)
}
