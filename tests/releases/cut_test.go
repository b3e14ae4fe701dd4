package releases_test

import (
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

// A repair names a running process of 4716c5da. If forced, it stops that process, and
// the release cannot open the meta cluster again.
func (c commands) testCutExcludesTheRelease(t *testing.T) {
	s := newSite(t, 0)
	today := s.Client(t)
	_, err := today.Put(s.ctx, "k", "v")
	require.NoError(t, err)
	require.NoError(t, today.Close())
	for _, m := range s.Members { // That release does not notice a delete before its start.
		_, err := m.DirectClient(t).Delete(s.ctx, "k")
		require.NoError(t, err)
	}
	old := s.serve(s.command(c.third, "serve"))
	require.Eventually(t, func() bool {
		out, _ := s.command(c.today, "repair", "--dry-run").CombinedOutput()
		return strings.Contains(string(out), "needs --force")
	}, testTimeout, 100*time.Millisecond)
	fails(t, s.command(c.today, "repair"), "upgrade them first, or add --force")
	require.Equal(t, 2, s.format())

	require.Contains(t, succeeds(t, s.command(c.today, "repair", "--force")), "must be upgraded")
	require.Equal(t, 6, s.format())
	state, err := old.os.Wait()
	require.NoError(t, err)
	require.Equal(t, 1, state.ExitCode())
	fails(t, s.command(c.third, "serve", anyPort), "want 2 to 5: got 6")
	resp, err := s.Client(t).Get(s.ctx, "k")
	require.NoError(t, err)
	require.Len(t, resp.Kvs, 1)
}
