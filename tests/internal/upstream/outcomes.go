// Package upstream runs other projects' tests in a workspace that contains a
// patched copy of their module and this repository's modules.
package upstream

import (
	"bufio"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"strings"
)

// Test results, as go test reports them.
const (
	Pass = "pass"
	Fail = "fail"
	Skip = "skip"
)

// Outcomes holds the result and output of each test and subtest, by name.
type Outcomes struct {
	Verdict map[string]string
	Output  map[string]string
}

// NewOutcomes returns empty outcomes.
func NewOutcomes() *Outcomes {
	return &Outcomes{Verdict: map[string]string{}, Output: map[string]string{}}
}

// event is a line of go test -json.
type event struct {
	Action string
	Test   string
	Output string
}

// GoTest runs a package's tests in dir, in the given workspace or in this
// repository's, with additional environment variables. It returns an error if
// the tests cannot run, but not if they fail.
func GoTest(ctx context.Context, dir, workspace, run, pkg string, env ...string) (*Outcomes, error) {
	cmd := exec.CommandContext(ctx, "go", "test", "-json", "-count=1", "-timeout=30m", "-run="+run, pkg)
	cmd.Dir, cmd.Stderr, cmd.Env = dir, os.Stderr, append(os.Environ(), env...)
	if workspace != "" {
		cmd.Env = append(cmd.Env, "GOWORK="+workspace)
	}
	stdout, err := cmd.StdoutPipe()
	if err != nil {
		return nil, err
	}
	if err := cmd.Start(); err != nil {
		return nil, err
	}
	o := NewOutcomes()
	o.Read(stdout)
	err = cmd.Wait()
	if _, failed := errors.AsType[*exec.ExitError](err); err != nil && (!failed || len(o.Verdict) == 0 || ctx.Err() != nil) {
		return nil, fmt.Errorf("%s: %w\n%s", strings.Join(cmd.Args, " "), err, o.Output[""])
	}
	return o, nil
}

// Read adds all events of a go test -json stream.
func (o *Outcomes) Read(r io.Reader) {
	lines := bufio.NewReader(r)
	for {
		line, err := lines.ReadBytes('\n')
		o.take(line)
		if err != nil {
			return
		}
	}
}

// take records a line. It ignores lines that are not JSON.
func (o *Outcomes) take(line []byte) {
	var e event
	if json.Unmarshal(line, &e) != nil {
		return
	}
	switch e.Action {
	case "output", "build-output":
		o.Output[e.Test] += e.Output
	case Pass, Fail, Skip:
		if e.Test != "" {
			o.Verdict[e.Test] = e.Action
		}
	}
}

// Count returns the number of tests with the given verdict.
func (o *Outcomes) Count(verdict string) (n int) {
	for _, v := range o.Verdict {
		if v == verdict {
			n++
		}
	}
	return n
}
