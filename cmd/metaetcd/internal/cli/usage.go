// Package cli provides what the commands share: argument checks, usage errors,
// logging flags, output formats and progress reports.
package cli

import (
	"errors"
	"fmt"
)

// usageError reports an invalid command line.
type usageError struct{ error }

// Unwrap returns the underlying error.
func (e usageError) Unwrap() error { return e.error }

// Usagef returns a usage error, which makes the command exit with code 2. The
// message should say what is wrong and how to fix it.
func Usagef(format string, args ...any) error { return usageError{fmt.Errorf(format, args...)} }

// IsUsage reports whether err came from Usagef.
func IsUsage(err error) bool {
	_, ok := errors.AsType[usageError](err)
	return ok
}
