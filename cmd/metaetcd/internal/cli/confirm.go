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

// CheckPiped obeys a pipe or a file that holds nothing but an answer. Any other
// input belongs to the calling script, as in `while read …; done <list`, so it warns
// and returns nil. It never prompts, so it suits the commands that scripts
// already run unattended on a terminal. A command that may read data from
// standard input does that first.
func (c *Confirmation) CheckPiped(ctx context.Context) error {
	if c.yes || c.hasTerminal() {
		return nil
	}
	input, consumed := peek(ctx, c.cmd.InOrStdin())
	answered, agreed := parseAnswer(input)
	switch {
	case ctx.Err() != nil, answered && !agreed:
		return ErrDeclined
	case answered:
	case consumed && strings.TrimSpace(input) != "":
		return fmt.Errorf("%w: standard input was read, but is neither yes nor no; give --yes in scripts", ErrDeclined)
	default:
		fmt.Fprintln(c.cmd.ErrOrStderr(), "warning: no answer on standard input, so proceeding unconfirmed; give --yes in scripts")
	}
	return nil
}

func (c *Confirmation) hasTerminal() bool {
	f, ok := c.cmd.InOrStdin().(*os.File)
	return ok && IsTerminal(f)
}

// parseAnswer reports whether input has nothing but answers, and whether all of
// them are yes. There may be many, as from yes(1).
func parseAnswer(input string) (answered, agreed bool) {
	words := strings.Fields(input)
	if len(input) == maxAnswerBytes && len(words) > 0 {
		words = words[:len(words)-1] // it may be cut off
	}
	only := func(answers ...string) bool {
		return len(words) > 0 && !slices.ContainsFunc(words, func(w string) bool { return !isWord(w, answers...) })
	}
	return only("y", "yes", "n", "no"), only("y", "yes")
}

// maxAnswerBytes limits how much of the input is looked at.
const maxAnswerBytes = 256

// peek returns the first bytes of in, and whether it had to consume them. For a
// file, they include what the calling script has already read.
func peek(ctx context.Context, in io.Reader) (input string, consumed bool) {
	ctx, cancel := context.WithTimeout(ctx, answerTimeout)
	defer cancel()
	f, ok := in.(*os.File)
	if !ok {
		return readLine(ctx, in), true
	}
	if info, err := f.Stat(); err == nil && info.Mode()&(os.ModeNamedPipe|os.ModeSocket) != 0 {
		return peekStream(ctx, f, tee)
	}
	head := make([]byte, maxAnswerBytes)
	n, _ := f.ReadAt(head, 0) // an unreadable input has no answer
	return string(head[:n]), false
}

// teeFunc copies the next bytes of a pipe to head, and consumes nothing.
type teeFunc func(fd int, head []byte) (int, error)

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
