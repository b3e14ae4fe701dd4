package cli

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"strings"
)

// ErrDeclined means that the user has not answered yes to Confirm.
var ErrDeclined = errors.New("not confirmed; nothing was written")

// Confirm asks a question on out, and returns nil if the user answers yes. If in
// is not a terminal, it returns nil without asking.
func Confirm(ctx context.Context, in io.Reader, out io.Writer, question string) error {
	if f, ok := in.(*os.File); !ok || !isTerminal(f) {
		return nil
	}
	fmt.Fprintf(out, "%s [y/N] ", question)
	answer := make(chan string, 1)
	go func() { // may run until exit, as a terminal read cannot be interrupted
		line, _ := bufio.NewReader(in).ReadString('\n')
		answer <- strings.ToLower(strings.TrimSpace(line))
	}()
	select {
	case a := <-answer:
		if a == "y" || a == "yes" {
			return nil
		}
	case <-ctx.Done():
		fmt.Fprintln(out)
	}
	return ErrDeclined
}
