//go:build unix

package cutover

import (
	"os"
	"strings"
	"syscall"
	"testing"

	"github.com/stretchr/testify/require"
)

// Enter and the signal trigger the cutover, but EOF on standard input does not.
func TestCutOver(t *testing.T) {
	cut, stop := Await(t.Context(), strings.NewReader("\n"))
	<-cut
	stop()

	cut, stop = Await(t.Context(), strings.NewReader(""))
	defer stop()
	select {
	case <-cut:
		t.Fatal("cut over without a trigger")
	default:
	}
	require.NoError(t, syscall.Kill(os.Getpid(), syscall.SIGUSR1))
	<-cut
}
