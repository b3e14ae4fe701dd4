package auth

import (
	"context"
	"errors"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"go.uber.org/zap"
	"golang.org/x/crypto/bcrypt"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	etcdauth "go.etcd.io/etcd/server/v3/auth"

	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/auth/authstate"
	"github.com/metaetcd/metaetcd/internal/authstore"
	"github.com/metaetcd/metaetcd/internal/syncutil"
)

const (
	// trustPeriod is how long a server uses the result of a Load, counted from
	// when it called Load. Servers of all releases must agree on it.
	trustPeriod = 100 * time.Millisecond
	// acknowledgeDelay is how long a server waits between storing a change and
	// acknowledging it. By then no server trusts an older state, provided that
	// the rates of their clocks differ by less than a tenth.
	acknowledgeDelay = trustPeriod + trustPeriod/10
	// loadTimeout limits a read of the state, or of a lease's keys.
	loadTimeout = 5 * time.Second
	// pauseTimeout replaces it while the topology changes. A replacement may freeze the
	// members for half of that.
	pauseTimeout = time.Minute
)

// unknownState returns the error for a call that cannot be checked. It gives no
// cause, because the client has not been identified.
func unknownState(ctx context.Context) error {
	if slices.Contains(metadata.ValueFromIncomingContext(ctx, rpctypes.MetadataRequireLeaderKey), rpctypes.MetadataHasLeader) {
		return rpctypes.ErrGRPCNoLeader
	}
	return status.Error(codes.Unavailable,
		"metaetcd: this server cannot read the users and roles from any member; its log has the cause")
}

// view is one generation of the users and roles. A shared view never changes.
type view struct {
	etcdauth.AuthStore
	data       *backend
	generation int64
	encoded    []byte
	rights     sync.Map // of *rights, by user name
}

func newView(generation int64, encoded []byte, provider etcdauth.TokenProvider) (*view, error) {
	state := &authstate.State{}
	if generation > 0 {
		var err error
		if state, err = authstate.Decode(encoded); err != nil {
			return nil, err
		}
	}
	data := newBackend(state)
	// The store gets no logger, because it would report changes that are not
	// stored yet, and every request with a bad token. It hashes no passwords.
	store := etcdauth.NewAuthStore(zap.NewNop(), data, provider, bcrypt.DefaultCost)
	return &view{AuthStore: store, data: data, generation: generation, encoded: encoded}, nil
}

// reading is a view with all changes that were stored before a point in time.
type reading struct {
	view *view
	at   time.Time
}

// age returns the time from at to now. It also consults the wall clock, because
// the monotonic one stops while a machine is suspended.
func age(at, now time.Time) time.Duration {
	if at.After(now) { // even if the wall clock has been set back in between
		return 0
	}
	return max(now.Sub(at), now.Round(0).Sub(at.Round(0)))
}

// refresh is a Load that requests share.
type refresh struct {
	began time.Time
	done  chan struct{}
	err   error // set before done is closed
}

// views supplies requests with a view that is recent enough. It reads the
// storage only while there are requests.
type views struct {
	read     loadFunc
	provider etcdauth.TokenProvider
	logger   *zap.Logger
	ctx      context.Context
	cancel   context.CancelFunc
	running  sync.WaitGroup

	latest atomic.Pointer[reading] // written under mu

	mu         sync.Mutex
	refreshing *refresh
	failing    bool // the last refresh failed, and has been logged
}

// loadFunc is Storage.Load or Storage.LoadCopy.
type loadFunc func(ctx context.Context, known int64) (generation int64, value []byte, err error)

func newViews(ctx context.Context, read loadFunc, provider etcdauth.TokenProvider, lg *zap.Logger) *views {
	v := &views{read: read, provider: provider, logger: lg}
	v.ctx, v.cancel = context.WithCancel(context.WithoutCancel(ctx))
	return v
}

// current returns a view with every change that any server has acknowledged
// before the call, or a gRPC error.
func (v *views) current(ctx context.Context) (*view, error) { return v.currentUnlessLate(ctx, 0) }

// currentUnlessLate is like current. But unless patience is 0, it fails once the
// read that it waits for has taken that long, which may be at once.
func (v *views) currentUnlessLate(ctx context.Context, patience time.Duration) (*view, error) {
	for now := time.Now(); ; {
		if r := v.latest.Load(); r != nil && age(r.at, now) < trustPeriod {
			if age(r.at, now) > trustPeriod/2 {
				v.refresh() // so that the next requests need not wait
			}
			return r.view, nil
		}
		r := v.refresh()
		if r == nil {
			return nil, unknownState(ctx)
		}
		var late <-chan time.Time
		if patience > 0 {
			late = time.After(patience - time.Since(r.began))
		}
		select {
		case <-r.done:
		case <-late:
			return nil, unknownState(ctx)
		case <-ctx.Done():
			return nil, status.FromContextError(ctx.Err()).Err()
		}
		if r.err != nil && age(r.began, now) < trustPeriod {
			return nil, unknownState(ctx)
		}
	}
}

// last returns the newest view that this server has read, or nil, and whether it
// is still trusted.
func (v *views) last() (_ *view, trusted bool) {
	r := v.latest.Load()
	if r == nil {
		return nil, false
	}
	return r.view, age(r.at, time.Now()) < trustPeriod
}

// refresh returns the refresh in flight, and starts one if there is none. It
// returns nil after close.
//
//nolint:contextcheck,nolintlint // several callers share it; this hides it from their checks
func (v *views) refresh() *refresh {
	v.mu.Lock()
	defer v.mu.Unlock()
	if v.refreshing == nil && v.ctx.Err() == nil {
		r := &refresh{began: time.Now(), done: make(chan struct{})}
		v.refreshing = r
		v.running.Go(func() { v.run(r) })
	}
	return v.refreshing
}

func (v *views) run(r *refresh) {
	defer close(r.done)
	// Requests wait for a change of the topology, as they do without a check.
	again := syncutil.RetryPolicy{
		Retryable:      func(err error) bool { return errors.Is(err, authstore.ErrPaused) },
		AttemptTimeout: loadTimeout,
	}
	ctx, cancel := context.WithTimeout(v.ctx, pauseTimeout)
	defer cancel()
	_, r.err = syncutil.Retry(ctx, again, v.load)

	v.mu.Lock()
	defer v.mu.Unlock()
	switch {
	case r.err != nil && !v.failing && v.ctx.Err() == nil:
		v.logger.Warn("rejecting requests: cannot read the users and roles", zap.Error(r.err))
	case r.err == nil && v.failing:
		v.logger.Info("can read the users and roles again")
	}
	v.refreshing, v.failing = nil, r.err != nil
}

// load reads the storage, and returns the newest view that this server has.
func (v *views) load(ctx context.Context) (*view, error) {
	next, known := reading{at: time.Now()}, int64(0)
	if r := v.latest.Load(); r != nil {
		next.view, known = r.view, r.view.generation
	}
	generation, encoded, err := v.read(ctx, known)
	if err == nil && (next.view == nil || generation > known) {
		next.view, err = newView(generation, encoded, v.provider)
	}
	if err != nil {
		return nil, err
	}
	v.mu.Lock()
	defer v.mu.Unlock()
	if r := v.latest.Load(); r != nil && r.view.generation > next.view.generation {
		next.view = r.view // from a concurrent load
	}
	v.latest.Store(&next)
	return next.view, nil
}

func (v *views) close() {
	v.mu.Lock()
	v.cancel()
	v.mu.Unlock()
	v.running.Wait()
}
