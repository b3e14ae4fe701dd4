package cli_test

import (
	"context"
	"io"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/spf13/cobra"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/cli"
)

// ask asks the question of a command that has the given input and flags.
func ask(ctx context.Context, t *testing.T, in io.Reader, flags ...string) error {
	cmd := &cobra.Command{}
	cmd.SetIn(in)
	cmd.SetErr(io.Discard)
	c := cli.AddYesFlag(cmd)
	require.NoError(t, cmd.ParseFlags(flags))
	return c.Ask(ctx, "Continue?")
}

func TestOnlyTheAnswerYesConfirms(t *testing.T) {
	for _, input := range []string{"y\n", "yes\n", "YES\r\n", " y ", "y\ny\ny\n"} {
		assert.NoError(t, ask(t.Context(), t, strings.NewReader(input)), "%q", input)
	}
	for _, input := range []string{"", "\n", "n\n", "no thanks\n", "yes, but\n", "\nyes\n", strings.Repeat("y", 1<<20)} {
		err := ask(t.Context(), t, strings.NewReader(input))
		assert.ErrorIs(t, err, cli.ErrDeclined, "%.20q", input)
		assert.ErrorContains(t, err, "--yes")
	}
}

func TestConfirmationLeavesTheRestOfTheInput(t *testing.T) {
	in := strings.NewReader("yes\nrest")
	require.NoError(t, ask(t.Context(), t, in))
	require.NoError(t, ask(t.Context(), t, in, "--yes"))
	require.Equal(t, len("rest"), in.Len())
}

// Over ssh without a terminal, the input is a pipe that is silent until the user answers.
func TestSilenceDoesNotConfirm(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		silent, w := io.Pipe()
		defer func() { _ = w.Close() }()
		ctx, cancel := context.WithTimeout(t.Context(), time.Hour)
		defer cancel()
		require.ErrorIs(t, ask(ctx, t, silent), cli.ErrDeclined)
		require.Error(t, ctx.Err(), "it did not wait for the answer")
	})
}
