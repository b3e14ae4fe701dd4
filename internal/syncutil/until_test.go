package syncutil

import (
	"context"
	"errors"
	"testing"

	"github.com/stretchr/testify/require"
)

// A call that another context ends returns that context's cause. A call that
// ends by itself keeps its error.
func TestUntil(t *testing.T) {
	boom := errors.New("boom")
	other, end := context.WithCancelCause(t.Context())
	ctx, done := Until(t.Context(), t.Context(), other)
	require.ErrorIs(t, done(boom), boom)
	require.Error(t, ctx.Err(), "it is freed")

	ctx, done = Until(t.Context(), t.Context(), other)
	end(boom)
	<-ctx.Done()
	require.ErrorIs(t, done(ctx.Err()), boom)

	ctx, done = Until(t.Context(), other)
	<-ctx.Done()
	require.NoError(t, done(nil), "it was faster")

	own, cancel := context.WithCancel(t.Context())
	_, done = Until(own, other)
	cancel()
	require.ErrorIs(t, done(own.Err()), context.Canceled, "the caller's own end comes first")
}
