//go:build !linux

package cli

import (
	"context"
	"errors"
	"os"
)

func peekStream(context.Context, *os.File) ([]byte, error) { return nil, errors.ErrUnsupported }
