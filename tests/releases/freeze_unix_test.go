//go:build unix

package releases_test

import (
	"syscall"
	"testing"

	"github.com/stretchr/testify/require"
)

// freeze suspends the process until thaw is called.
func (p *process) freeze(t *testing.T) (thaw func()) {
	require.NoError(t, p.os.Signal(syscall.SIGSTOP))
	return func() { require.NoError(t, p.os.Signal(syscall.SIGCONT)) }
}
