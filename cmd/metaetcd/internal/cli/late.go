package cli

import (
	"io"
	"time"

	"github.com/dustin/go-humanize"
)

// LateProgress is a Progress for work that is usually over at once. It prints
// nothing during the first seconds. It is not safe for concurrent use.
type LateProgress struct {
	out         io.Writer
	what        string
	done, total int64
	scale       int64 // how many of those are one unit of the output
	began       time.Time
	shown       *Progress // nil during the first seconds
}

const lateAfter = 5 * time.Second

// NewLateProgress is like NewProgress. If out is nil, nothing is printed.
func NewLateProgress(out io.Writer, what string, total int64) *LateProgress {
	return &LateProgress{out: out, what: what, total: total, scale: 1, began: time.Now()}
}

// NewByteProgress returns a LateProgress that counts bytes, and prints megabytes.
func NewByteProgress(out io.Writer, verb string, bytes int64) *LateProgress {
	p := NewLateProgress(out, "MB "+verb, bytes)
	p.scale = humanize.MByte
	return p
}

// Add records that n more are done.
func (p *LateProgress) Add(n int64) {
	p.done += n
	if p.shown == nil && p.out != nil && time.Since(p.began) >= lateAfter {
		p.shown = newProgressSince(p.began, p.out, p.what, p.total/p.scale)
	}
	if p.shown != nil {
		p.shown.Add(p.done/p.scale - p.shown.n.Load())
	}
}

// Write adds the length of b.
func (p *LateProgress) Write(b []byte) (int, error) {
	p.Add(int64(len(b)))
	return len(b), nil
}

// Done stops reporting.
func (p *LateProgress) Done() {
	if p.shown != nil {
		p.shown.Done()
	}
}
