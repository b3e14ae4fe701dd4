package fair

import (
	"context"
	"sync"
)

// Keyed has a Shares for each key that is in use. It is safe for concurrent use.
type Keyed[K comparable] struct {
	idle sync.Pool // of *keyedShares

	mu    sync.Mutex
	inUse map[K]*keyedShares
}

type keyedShares struct {
	*Shares
	users int // that hold or wait
}

// NewKeyed returns semaphores of that size each. meter may be nil.
func NewKeyed[K comparable](total int64, meter *Meter) *Keyed[K] {
	return &Keyed[K]{
		idle:  sync.Pool{New: func() any { return &keyedShares{Shares: NewShares(total, meter)} }},
		inUse: map[K]*keyedShares{},
	}
}

// KeyedShare is what a request holds of one key. The zero value holds nothing.
type KeyedShare[K comparable] struct {
	Share
	keyed *Keyed[K]
	key   K
}

// Acquire is Shares.Acquire for a key.
func (k *Keyed[K]) Acquire(ctx context.Context, key K, f Flow, n int64) (KeyedShare[K], error) {
	share, err := k.join(key).Acquire(ctx, f, n)
	if err != nil {
		k.leave(key)
		return KeyedShare[K]{}, err
	}
	return KeyedShare[K]{share, k, key}, nil
}

// TryAcquire is Shares.TryAcquire for a key.
func (k *Keyed[K]) TryAcquire(key K, f Flow, n int64) (KeyedShare[K], bool) {
	share, ok := k.join(key).TryAcquire(f, n)
	if !ok {
		k.leave(key)
		return KeyedShare[K]{}, false
	}
	return KeyedShare[K]{share, k, key}, true
}

// InUse reports whether a request holds or awaits a share of a key.
func (k *Keyed[K]) InUse(key K) bool {
	k.mu.Lock()
	defer k.mu.Unlock()
	return k.inUse[key] != nil
}

// Release gives the share back. It is idempotent.
func (h *KeyedShare[K]) Release() {
	if h.keyed != nil {
		h.Share.Release()
		h.keyed.leave(h.key)
		h.keyed = nil
	}
}

func (k *Keyed[K]) join(key K) *Shares {
	k.mu.Lock()
	defer k.mu.Unlock()
	s := k.inUse[key]
	if s == nil {
		s = k.idle.Get().(*keyedShares)
		k.inUse[key] = s
	}
	s.users++
	return s.Shares
}

func (k *Keyed[K]) leave(key K) {
	k.mu.Lock()
	defer k.mu.Unlock()
	s := k.inUse[key]
	s.users--
	if s.users == 0 {
		delete(k.inUse, key)
		k.idle.Put(s)
	}
}
