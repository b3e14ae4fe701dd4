//go:build unix

package cli

import (
	"errors"
	"io"
	"os"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

// macOS has no tee(2).
func TestPipeWithoutTee(t *testing.T) {
	noTee := func(int, []byte) (int, error) { return 0, errors.ErrUnsupported }
	for _, input := range []string{"", "n\n", "no\r\n", "ash\n", strings.Repeat("n\n", maxAnswerBytes)} {
		want := input[:min(len(input), maxAnswerBytes)]
		r, w, err := os.Pipe()
		require.NoError(t, err)
		_, err = w.WriteString(input)
		require.NoError(t, errors.Join(err, w.Close()))
		got, consumed := peekStream(t.Context(), r, noTee)
		require.Equal(t, want, got)
		require.Equal(t, want != "", consumed)
		left, err := io.ReadAll(r)
		require.NoError(t, errors.Join(err, r.Close()))
		require.Equal(t, input, got+string(left))
	}
}
