package lifetime

import (
	"context"
	"sync"
	"sync/atomic"
)

// joint is a context that ends with another one, too. To make a channel for that, and to register it with both, costs a write a twentieth of all
// its time. So that is put off until somebody asks for the channel, or one of them has ended.
type joint struct {
	context.Context // the caller's
	other           context.Context

	once  sync.Once
	link  atomic.Pointer[link]
	freed atomic.Bool
}

// link is what a joint context is once it is registered.
type link struct {
	ctx    context.Context
	cancel context.CancelCauseFunc
	stop   func() bool
}

// Join returns ctx, which ends with other, too, and then has its cause. The function that it returns frees it, and must be called. It costs
// next to nothing as long as nobody calls its Done: see Await. Where both have ended before anybody looks, ctx counts as the first.
func Join(ctx, other context.Context) (context.Context, context.CancelFunc) {
	j := &joint{Context: ctx, other: other}
	return j, j.free
}

func (j *joint) linked() *link {
	j.once.Do(func() {
		l := &link{}
		l.ctx, l.cancel = context.WithCancelCause(j.Context)
		l.stop = context.AfterFunc(j.other, func() { l.cancel(context.Cause(j.other)) })
		if j.other.Err() != nil { // AfterFunc tells that in a goroutine
			l.cancel(context.Cause(j.other))
		}
		j.link.Store(l)
		if j.freed.Load() { // free may have missed the link
			j.free()
		}
	})
	return j.link.Load()
}

func (j *joint) free() {
	j.freed.Store(true)
	if l := j.link.Load(); l != nil {
		l.stop()
		l.cancel(context.Cause(j.other))
	}
}

// Done implements context.Context.
func (j *joint) Done() <-chan struct{} { return j.linked().ctx.Done() }

// Err implements context.Context.
func (j *joint) Err() error {
	if !j.freed.Load() && j.Context.Err() == nil && j.other.Err() == nil {
		return nil
	}
	l := j.linked()
	<-l.ctx.Done() // the news may be on its way
	return l.ctx.Err()
}

// Value implements context.Context. Package context finds the link by it, for children and causes, after it has called Done or Err.
func (j *joint) Value(key any) any {
	if l := j.link.Load(); l != nil {
		return l.ctx.Value(key)
	}
	return j.Context.Value(key)
}

// Await waits until done is closed, or ctx has ended: then it returns ctx's error. It is for where most requests wait, because it does not call Done of
// what Join has returned. That must not be freed meanwhile.
func Await(ctx context.Context, done <-chan struct{}) error {
	var own, other <-chan struct{}
	if j, ok := ctx.(*joint); ok && !j.freed.Load() {
		own, other = j.Context.Done(), j.other.Done()
	} else {
		own = ctx.Done()
	}
	select {
	case <-done:
		return nil
	case <-own:
	case <-other:
	}
	return ctx.Err()
}
