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

// Build builds the command in dir and returns its path.
func Build(ctx context.Context, dir string) (string, error) {
	binary := filepath.Join(dir, "metaetcd")
	_, err := upstream.Go(ctx, "", nil, "build", "-o", binary, "github.com/metaetcd/metaetcd/cmd/metaetcd")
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
	s := &Server{cmd: exec.CommandContext(ctx, binary, append([]string{"serve"}, flags...)...), read: make(chan struct{})}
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

// Stop ends the server as an operator would, and waits for it.
func (s *Server) Stop() error {
	err := s.cmd.Process.Signal(syscall.SIGTERM)
	<-s.read
	return errors.Join(err, s.cmd.Wait())
}
