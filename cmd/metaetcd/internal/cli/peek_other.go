//go:build !unix

package cli

import (
	"context"
	"os"
)

// peekStream cannot look at a stream here, so it consumes a line.
func peekStream(ctx context.Context, f *os.File, _ teeFunc) (input string, consumed bool) {
	return readLine(ctx, f), true
}
