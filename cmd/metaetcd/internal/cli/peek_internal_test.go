//go:build unix

package cli

import (
	"errors"
	"io"
	"os"
	"testing"

	"github.com/stretchr/testify/require"
)

// macOS has no tee(2).
func TestPipeWithoutTee(t *testing.T) {
	noTee := func(int, []byte) (int, error) { return 0, errors.ErrUnsupported }
	for input, want := range map[string]string{"n\n": "n\n", "no\n": "no\n", "": "", "ash\n": "", "no\nash\n": ""} {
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
