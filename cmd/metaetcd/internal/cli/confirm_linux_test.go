package cli_test

import (
	"context"
	"errors"
	"io"
	"os"
	"strings"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"github.com/spf13/cobra"
	"github.com/stretchr/testify/require"

	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/cli"
)

// confirmation returns that of a command with some input, and what it prints.
func confirmation(t *testing.T, in io.Reader, flags ...string) (*cli.Confirmation, *strings.Builder) {
	var out strings.Builder
	cmd := &cobra.Command{}
	cmd.SetIn(in)
	cmd.SetErr(&out)
	c := cli.AddYesFlag(cmd)
	require.NoError(t, cmd.ParseFlags(flags))
	return c, &out
}

func TestTerminalsAreAsked(t *testing.T) {
	const endOfInput = "\x04"
	for typed, want := range map[string]error{
		"y\n": nil, " Yes\n": nil, "\n": cli.ErrDeclined, "yesterday\n": cli.ErrDeclined, endOfInput: cli.ErrDeclined,
	} {
		keyboard, terminal := openTerminal(t)
		_, err := keyboard.WriteString(typed)
		require.NoError(t, err)
		c, out := confirmation(t, terminal)
		require.NoError(t, c.CheckPiped(t.Context()))
		require.Equal(t, want, c.Ask(t.Context(), "Continue?"), "%q", typed)
		require.Equal(t, "Continue? [y/N]", strings.TrimSpace(out.String()))
	}

	_, terminal := openTerminal(t)
	c, out := confirmation(t, terminal, "--yes")
	require.NoError(t, c.Ask(t.Context(), "Continue?"))
	require.Empty(t, out.String())

	interrupted, cancel := context.WithCancel(t.Context())
	cancel()
	c, _ = confirmation(t, terminal)
	require.Equal(t, cli.ErrDeclined, c.Ask(interrupted, "Continue?"))
}

// openInput returns both ends of a pipe, a socket or a file.
func openInput(t *testing.T, kind string) (r, w *os.File) {
	var err error
	switch kind {
	case "pipe":
		r, w, err = os.Pipe()
	case "socket":
		ends, err := syscall.Socketpair(syscall.AF_UNIX, syscall.SOCK_STREAM, 0)
		require.NoError(t, err)
		r, w = os.NewFile(uintptr(ends[0]), "r"), os.NewFile(uintptr(ends[1]), "w")
	case "file":
		w, err = os.Create(t.TempDir() + "/input")
		require.NoError(t, err)
		r, err = os.Open(w.Name())
	}
	require.NoError(t, err)
	t.Cleanup(func() { _ = errors.Join(r.Close(), w.Close()) })
	return r, w
}

func TestPipedAnswers(t *testing.T) {
	for _, kind := range []string{"pipe", "socket", "file"} {
		for _, row := range []struct {
			input string
			want  error
			warns bool
		}{
			{input: "n\n", want: cli.ErrDeclined},
			{input: "No", want: cli.ErrDeclined},
			{input: "y\r\nno\r\n", want: cli.ErrDeclined},
			{input: strings.Repeat("no\n", 100), want: cli.ErrDeclined},
			{input: "y\n"},
			{input: strings.Repeat("yes\r\n", 100)},
			{input: "", warns: true},
			{input: "no\nse\n", warns: true},
			{input: "y\nz\n", warns: true},
			{input: "nice the next command\n", warns: true},
			{input: "\x00\x00data", warns: true},
		} {
			r, w := openInput(t, kind)
			_, err := w.WriteString(row.input)
			require.NoError(t, errors.Join(err, w.Close()))
			c, _ := confirmation(t, r, "-y")
			require.NoError(t, c.Ask(t.Context(), "Continue?"), "the flag reads nothing")

			c, out := confirmation(t, r)
			require.Equal(t, row.want, c.Ask(t.Context(), "Continue?"), "%s %q", kind, row.input)
			require.Equal(t, row.warns, strings.Contains(out.String(), "--yes"), "%s %q", kind, row.input)
			left, err := io.ReadAll(r)
			require.NoError(t, err)
			require.Equal(t, row.input, string(left), kind)
		}
	}
}

func TestLastLineOfAListIsNoAnswer(t *testing.T) {
	r, w := openInput(t, "file")
	_, err := w.WriteString("dk\nno\n")
	require.NoError(t, err)
	_, err = io.CopyN(io.Discard, r, int64(len("dk\n")))
	require.NoError(t, err)
	c, _ := confirmation(t, r)
	require.NoError(t, c.CheckPiped(t.Context()))
}

func TestSwallowedLineIsAnError(t *testing.T) {
	c, _ := confirmation(t, strings.NewReader("dk\n"))
	require.ErrorContains(t, c.CheckPiped(t.Context()), "neither yes nor no")
}

func TestInputThatStaysOpen(t *testing.T) {
	for _, kind := range []string{"pipe", "socket"} {
		r, w := openInput(t, kind)
		synctest.Test(t, func(t *testing.T) {
			c, out := confirmation(t, r)
			require.NoError(t, c.Ask(t.Context(), "Continue?"))
			require.Contains(t, out.String(), "warning")

			time.AfterFunc(2*time.Second, func() { _, _ = w.WriteString("n\n") })
			require.Equal(t, cli.ErrDeclined, c.Ask(t.Context(), "Continue?"), "a late answer counts")
			time.AfterFunc(2*time.Second, func() { _, _ = w.WriteString("o\n") })
			require.NoError(t, c.Ask(t.Context(), "Continue?"), "it was the start of a list")

			interrupted, cancel := context.WithCancel(t.Context())
			time.AfterFunc(time.Second, cancel)
			require.Equal(t, cli.ErrDeclined, c.Ask(interrupted, "Continue?"))
		})
	}
}

func TestSupervisorsGiveNoInput(t *testing.T) {
	null, err := os.Open(os.DevNull)
	require.NoError(t, err)
	defer func() { _ = null.Close() }()
	c, out := confirmation(t, null)
	require.NoError(t, c.Ask(t.Context(), "Continue?"))
	require.Contains(t, out.String(), "warning")
}
