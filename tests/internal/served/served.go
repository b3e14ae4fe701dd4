// Package served builds the metaetcd command and runs `metaetcd serve` in a
// process of its own.
package served

import (
	"bufio"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os/exec"
	"path/filepath"
	"syscall"
	"time"

	"github.com/metaetcd/metaetcd/tests/internal/upstream"
)

// Build builds the command in dir and returns its path. A second call for the
// same directory finds it up to date.
func Build(ctx context.Context, dir string) (string, error) {
	binary := filepath.Join(dir, "metaetcd")
	_, err := upstream.Go(ctx, "", nil, "build", "-buildvcs=false", "-ldflags=-s -w", "-o", binary, "github.com/metaetcd/metaetcd/cmd/metaetcd")
	return binary, err
}

const startTimeout = time.Minute

// Server is a running `metaetcd serve`.
type Server struct {
	URL  string // the first that it listens on
	cmd  *exec.Cmd
	read chan struct{} // closed at the end of its log
}

// Start runs `metaetcd serve` and waits until it is serving. The process is
// killed when ctx ends.
func Start(ctx context.Context, binary string, flags ...string) (*Server, error) {
	return StartCommand(exec.CommandContext(ctx, binary, append([]string{"serve"}, flags...)...))
}

// StartCommand is Start for a whole command line.
func StartCommand(cmd *exec.Cmd) (*Server, error) {
	s := &Server{cmd: cmd, read: make(chan struct{})}
	logs, err := s.cmd.StderrPipe()
	if err != nil {
		return nil, err
	}
	if err := s.cmd.Start(); err != nil {
		return nil, err
	}
	defer time.AfterFunc(startTimeout, func() { _ = s.cmd.Process.Kill() }).Stop()
	last := ""
	for lines := bufio.NewScanner(logs); lines.Scan(); {
		var line struct {
			Msg  string
			URLs []string
		}
		if last = lines.Text(); json.Unmarshal([]byte(last), &line) == nil && line.Msg == "serving" {
			s.URL = line.URLs[0]
			go func() {
				defer close(s.read)
				_, _ = io.Copy(io.Discard, logs)
			}()
			return s, nil
		}
	}
	return nil, fmt.Errorf("metaetcd serve ended: %w: %s", s.cmd.Wait(), last)
}

// Ended returns a channel that is closed when the process has ended.
func (s *Server) Ended() <-chan struct{} { return s.read }

// Kill ends the server at once, and waits for it. It may be called again.
func (s *Server) Kill() {
	_ = s.cmd.Process.Kill()
	<-s.read
	_ = s.cmd.Wait()
}

// Stop ends the server as an operator would, and waits for it.
func (s *Server) Stop() error {
	err := s.cmd.Process.Signal(syscall.SIGTERM)
	<-s.read
	return errors.Join(err, s.cmd.Wait())
}
