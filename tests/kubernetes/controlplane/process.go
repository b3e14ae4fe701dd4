package controlplane

import (
	"context"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"syscall"
	"time"
)

const (
	pollInterval = 200 * time.Millisecond
	// startTimeout allows for three API servers that start at once on a busy
	// machine.
	startTimeout = 3 * time.Minute
	tailBytes    = 4096
)

// Process is a running program whose output is appended to a file.
type Process struct {
	Stdin io.Writer

	log    string
	cmd    *exec.Cmd
	exited chan struct{}
	err    error // set before exited is closed
}

// StartProcess starts a program. The caller must end it with Kill.
func StartProcess(log string, argv []string) (*Process, error) {
	out, err := os.OpenFile(log, os.O_WRONLY|os.O_CREATE|os.O_APPEND, 0o600)
	if err != nil {
		return nil, err
	}
	defer func() { _ = out.Close() }()
	p := &Process{log: log, cmd: exec.Command(argv[0], argv[1:]...), exited: make(chan struct{})}
	p.cmd.Stdout, p.cmd.Stderr, p.cmd.SysProcAttr = out, out, endWithParent()
	if p.Stdin, err = p.cmd.StdinPipe(); err != nil {
		return nil, err
	}
	if err := p.cmd.Start(); err != nil {
		return nil, err
	}
	go func() {
		p.err = p.cmd.Wait()
		close(p.exited)
	}()
	return p, nil
}

// Output returns what the process and its predecessors have printed.
func (p *Process) Output() string {
	text, _ := os.ReadFile(p.log)
	return string(text)
}

// Await polls until check returns nil. It fails early if the process exits.
func (p *Process) Await(ctx context.Context, check func(context.Context) error) error {
	ctx, cancel := context.WithTimeout(ctx, startTimeout)
	defer cancel()
	for {
		err := check(ctx)
		if err == nil {
			return nil
		}
		select {
		case <-time.After(pollInterval):
		case <-ctx.Done():
			return p.failure(err)
		case <-p.exited:
			if check(ctx) == nil { // the last output may be what the caller awaits
				return nil
			}
			return p.failure(fmt.Errorf("ended early (%s): %w", p.cmd.ProcessState, err))
		}
	}
}

// Wait waits for the process to exit, and fails unless its code is 0.
func (p *Process) Wait(ctx context.Context) error {
	select {
	case <-ctx.Done():
		return p.failure(fmt.Errorf("still running: %w", ctx.Err()))
	case <-p.exited:
		if p.err != nil {
			return p.failure(p.err)
		}
		return nil
	}
}

// Stop sends SIGTERM, and then is like Wait.
func (p *Process) Stop(ctx context.Context) error {
	_ = p.cmd.Process.Signal(syscall.SIGTERM)
	return p.Wait(ctx)
}

// Kill sends SIGKILL, unless the process has exited, and waits for its end.
func (p *Process) Kill() {
	_ = p.cmd.Process.Kill()
	<-p.exited
}

func (p *Process) failure(err error) error {
	out := p.Output()
	return fmt.Errorf("%s: %w; its output ends with:\n%s", filepath.Base(p.log), err, out[max(0, len(out)-tailBytes):])
}
