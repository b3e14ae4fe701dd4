package cli

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"
)

// ErrDeclined means that the user has not agreed to a destructive step.
var ErrDeclined = errors.New("not confirmed; nothing was written")

// answerTimeout limits the wait for a piped answer. ssh and CI runners give
// their commands a pipe that stays open and silent.
const answerTimeout = 3 * time.Second

// Confirmation guards the destructive step of a command.
type Confirmation struct {
	cmd *cobra.Command
	yes bool
}

// AddYesFlag adds --yes to a destructive command.
func AddYesFlag(cmd *cobra.Command) *Confirmation {
	c := &Confirmation{cmd: cmd}
	cmd.Flags().BoolVarP(&c.yes, "yes", "y", false, "proceed without reading a confirmation from standard input")
	return c
}

// Ask returns nil if the command may proceed. On a terminal, the user must
// answer the question with yes. Other input is treated as in CheckPiped.
func (c *Confirmation) Ask(ctx context.Context, question string) error {
	if c.yes || !c.hasTerminal() {
		return c.CheckPiped(ctx)
	}
	fmt.Fprintf(c.cmd.ErrOrStderr(), "%s [y/N] ", question)
	line := readLine(ctx, c.cmd.InOrStdin())
	if !strings.HasSuffix(line, "\n") {
		fmt.Fprintln(c.cmd.ErrOrStderr())
	}
	if !isWord(line, "y", "yes") {
		return ErrDeclined
	}
	return nil
}

// CheckPiped obeys an answer from a pipe or a file. If there is none, it warns
// and returns nil. It never prompts, so it suits the commands that scripts
// already run unattended on a terminal. A command that may read data from
// standard input does that first.
func (c *Confirmation) CheckPiped(ctx context.Context) error {
	if c.yes || c.hasTerminal() {
		return nil
	}
	switch answer := pipedAnswer(ctx, c.cmd.InOrStdin()); {
	case ctx.Err() != nil:
		return ErrDeclined
	case answer == "":
		fmt.Fprintln(c.cmd.ErrOrStderr(), "warning: no answer on standard input, so proceeding unconfirmed; give --yes in scripts")
	case !isWord(answer, "y", "yes"):
		return ErrDeclined
	}
	return nil
}

func (c *Confirmation) hasTerminal() bool {
	f, ok := c.cmd.InOrStdin().(*os.File)
	return ok && IsTerminal(f)
}

// pipedAnswer returns the next line, or "" if there is none. Where the system can
// peek, it leaves a line that is no answer unread: in `ssh HOST sh <script`, that
// is the script's next command.
func pipedAnswer(ctx context.Context, in io.Reader) string {
	waiting, cancel := context.WithTimeout(ctx, answerTimeout)
	defer cancel()
	next, err := peek(waiting, in)
	if err != nil {
		return readLine(waiting, in)
	}
	line := strings.SplitAfter(string(next), "\n")[0]
	if !isWord(line, "y", "yes", "n", "no") {
		return ""
	}
	_, _ = io.CopyN(io.Discard, in, int64(len(line))) // the next command gets the next answer
	return line
}

// maxAnswerBytes limits how much of a line is read.
const maxAnswerBytes = 256

// peek returns the next bytes of in without consuming them. It returns none at
// the end of the input, or if ctx ends first.
func peek(ctx context.Context, in io.Reader) ([]byte, error) {
	f, ok := in.(*os.File)
	if !ok {
		return nil, errors.ErrUnsupported
	}
	if info, err := f.Stat(); err != nil || !info.Mode().IsRegular() {
		return peekStream(ctx, f)
	}
	offset, err := f.Seek(0, io.SeekCurrent)
	if err != nil {
		return nil, err
	}
	return io.ReadAll(io.NewSectionReader(f, offset, maxAnswerBytes))
}

// readLine reads a line, and nothing beyond it. It returns "" if ctx ends first.
func readLine(ctx context.Context, in io.Reader) string {
	read := make(chan string, 1)
	go func() { // may run until exit, as a read of standard input cannot be interrupted
		var line strings.Builder
		for line.Len() < maxAnswerBytes && !strings.HasSuffix(line.String(), "\n") {
			if _, err := io.CopyN(&line, in, 1); err != nil {
				break
			}
		}
		read <- line.String()
	}()
	select {
	case line := <-read:
		return line
	case <-ctx.Done():
		return ""
	}
}

func isWord(line string, words ...string) bool {
	return slices.Contains(words, strings.ToLower(strings.TrimSpace(line)))
}
