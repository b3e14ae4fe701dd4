package syncutil_test

import (
	"context"
	"errors"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// A joined context reports the error and cause of the parent that ended,
// whichever method is called first, and whenever.
func TestJoin(t *testing.T) {
	errOwn, errOther := errors.New("own"), errors.New("other")
	polls := map[string]func(ctx context.Context) error{
		"Done":  func(ctx context.Context) error { <-ctx.Done(); return ctx.Err() },
		"Await": func(ctx context.Context) error { return syncutil.Await(ctx, nil) },
		"child": func(ctx context.Context) error {
			child, cancel := context.WithCancel(ctx)
			defer cancel()
			<-child.Done()
			return child.Err()
		},
	}
	for how, want := range map[string]struct{ err, cause error }{
		"own": {context.Canceled, errOwn}, "other": {context.Canceled, errOther}, "freed": {context.Canceled, context.Canceled},
		"deadline": {context.DeadlineExceeded, context.DeadlineExceeded},
	} {
		for name, poll := range polls {
			for _, before := range []bool{false, true} {
				synctest.Test(t, func(t *testing.T) {
					timed, stop := context.WithTimeout(context.WithValue(t.Context(), errOwn, "value"), time.Minute)
					defer stop()
					own, endOwn := context.WithCancelCause(timed)
					other, endOther := context.WithCancelCause(t.Context())
					ctx, free := syncutil.Join(own, other)
					defer free()
					require.NoError(t, ctx.Err())
					require.Equal(t, "value", ctx.Value(errOwn))
					seen := make(chan error, 1)
					begin := sync.OnceFunc(func() { go func() { seen <- poll(ctx) }() })
					if before {
						begin()
						synctest.Wait()
						require.Empty(t, seen)
					}
					map[string]func(){
						"own": func() { endOwn(errOwn) }, "other": func() { endOther(errOther) }, "freed": free, "deadline": func() { time.Sleep(time.Hour) },
					}[how]()
					began := time.Now()
					begin()
					require.Equal(t, want.err, <-seen, "%s, %s, %t", how, name, before)
					require.Zero(t, time.Since(began))
					require.Equal(t, want.cause, context.Cause(ctx))
					require.Equal(t, "value", ctx.Value(errOwn))
				})
			}
		}
	}
}

// A single select must see that a parent has already ended.
func TestJoinIsDoneAtTheFirstCheck(t *testing.T) {
	other, end := context.WithCancel(t.Context())
	end()
	for range 100 {
		ctx, free := syncutil.Join(t.Context(), other)
		select {
		case <-ctx.Done():
		default:
			t.Fatal("it has not ended")
		}
		free()
	}
}

// registry is a context that never ends and counts its registered AfterFuncs.
type registry struct {
	context.Context
	done    chan struct{}
	waiting int
}

func (r *registry) Done() <-chan struct{} { return r.done }

func (r *registry) AfterFunc(func()) (stop func() bool) {
	r.waiting++
	return func() bool { r.waiting--; return true }
}

// The other context lives as long as the client, so it would leak a
// registration for every call.
func TestJoinLeavesNothingWithTheOther(t *testing.T) {
	other := &registry{Context: context.Background(), done: make(chan struct{})}
	ctx, free := syncutil.Join(t.Context(), other)
	ctx.Done()
	require.Equal(t, 1, other.waiting)
	free()
	require.Zero(t, other.waiting)
}
