package reshard

import (
	"fmt"
	"io"
	"slices"
	"time"

	"github.com/metaetcd/metaetcd"
	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/cli"
)

// passes names the phases that go through all keys that move.
var passes = map[metaetcd.Phase]string{
	metaetcd.PhaseCopying:   "1/3 copying",
	metaetcd.PhaseVerifying: "2/3 verifying",
	metaetcd.PhasePurging:   "3/3 purging",
}

// stuckAfter is how long the switch waits before the operator gets advice.
const stuckAfter = 15 * time.Second

// progress prints the progress of a move.
type progress struct {
	out  io.Writer
	step *cli.Progress // nil between the passes

	last    metaetcd.Progress
	since   time.Time // when last.Phase began
	advised bool
}

func newProgress(out io.Writer) *progress { return &progress{out: out} }

func (p *progress) update(now metaetcd.Progress) {
	if now.Phase != p.last.Phase {
		p.since = time.Now()
		startsOver := now.Phase == metaetcd.PhaseCopying || now.Phase == metaetcd.PhaseChecking
		p.endStep(!startsOver)
	}
	switch pass := passes[now.Phase]; {
	case p.step != nil:
		p.step.SetTotal(now.TotalKeys)
		p.step.Set(now.Keys)
	case pass != "":
		p.step = cli.NewStep(p.out, pass, "keys", now.Keys, now.TotalKeys)
	case now.Phase == metaetcd.PhaseSwitching:
		p.waiting(now.WaitingFor)
	case now.Phase == metaetcd.PhaseChecking && p.last.Phase == "":
		fmt.Fprintln(p.out, "checking the members")
	}
	p.last = now
}

// endStep ends the report of the current pass, if there is one.
func (p *progress) endStep(complete bool) {
	if p.step == nil {
		return
	}
	if complete {
		p.step.Set(p.last.TotalKeys)
	}
	p.step.Done()
	p.step = nil
}

// waiting names each process once for as long as the switch waits for it.
func (p *progress) waiting(processes []string) {
	for _, process := range processes {
		if !slices.Contains(p.last.WaitingFor, process) {
			fmt.Fprintln(p.out, "the switch waits for", process)
		}
	}
	if len(processes) > 0 && !p.advised && time.Since(p.since) >= stuckAfter {
		p.advised = true
		fmt.Fprintln(p.out, "A process connects to a new member at the URL given here, with its default credentials. If that cannot work, "+
			"list the member in its configuration and restart it, or stop it. The move then continues.")
	}
}
