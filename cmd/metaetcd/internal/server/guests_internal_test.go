package server

import (
	"context"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/metaetcd/metaetcd/internal/fair"
)

type loginKey struct{}

// Clients without a login send requests that never arrive, until they are rejected.
func TestGuestsLeaveTheBudgetToUsers(t *testing.T) {
	intakeTest(t, func(t *testing.T, in *intake, connect func() *clientConn) {
		in.anonymous = func(ctx context.Context) bool { return ctx.Value(loginKey{}) == nil }
		large := newFlood(t, in, 100, connect, false)
		defer large.stop()
		require.Zero(t, in.budget.Used())
		require.Positive(t, large.admitted.Load(), "a guest must learn that its token has expired")
		for {
			ticket, err := in.admit(t.Context(), connect(), fair.AnyMembers, window, func() {})
			if err != nil {
				break
			}
			defer ticket.release()
		}
		require.LessOrEqual(t, in.budget.Used(), in.total/4+window)

		user := context.WithValue(t.Context(), loginKey{}, true)
		for _, size := range []int64{100, mib} {
			ticket, err := in.admit(user, connect(), fair.AnyMembers, size, func() {})
			require.NoError(t, err)
			ticket.release()
		}
	})
}
