package member

import (
	"sync"

	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// KeyState is the cached state of a key at one member revision.
type KeyState struct {
	// MemberMod and MemberCreate are the key's member revisions. If the key is
	// absent, MemberCreate is 0, and MemberMod is the member revision of the
	// delete or read that showed it.
	MemberMod, MemberCreate int64

	// Stamp (the ModRevision), Create, Version and Lease are as users see them.
	Stamp, Create, Version, Lease int64

	// VersionBase is Version minus the member's own version of the key; see
	// format.Header.
	VersionBase int64

	Own bool // see translate.State

	// Overwritten means that the key has been put since, by another process or under locks,
	// and only its revisions are known. Version and Lease are stale.
	Overwritten bool
}

// stampOnly reports whether the key's creation is unknown too. Only LastPut sees such an entry.
func (s *KeyState) stampOnly() bool { return s.Overwritten && s.MemberCreate == 0 }

// update replaces s, unless to is older.
func (s *KeyState) update(to KeyState) {
	if to.MemberMod < s.MemberMod {
		return
	}
	to.Own = to.Own || s.Own && to.MemberMod == s.MemberMod
	*s = to
}

// StateCache is an LRU cache of the last known state of keys, which lets a
// write pin that state without reading it first. It is safe for concurrent use,
// and does not retain the keys passed to it.
//
// An entry may be stale at any time. The member then rejects the write that
// pins it, and the writer reads the key. While a key stays cached, its state
// never gets older. Only this process's own requests add keys; the feed merely
// updates them (Refresh, Forget, Overwrite).
//
// A single writer uses entries marked Own without a pin, so any later change
// that the feed reports must clear that mark.
type StateCache struct {
	mu     sync.Mutex
	states *syncutil.LRU[string, *KeyState] // updated in place, which does not count as a use
}

// maxCacheEntries limits the size of a cache.
const maxCacheEntries = 1 << 24

func capacity(maxEntries int) int { return min(max(maxEntries, 1), maxCacheEntries) }

// NewStateCache returns a cache of at most maxEntries keys; at least one is kept.
func NewStateCache(maxEntries int) *StateCache {
	return &StateCache{states: syncutil.NewLRU[string, *KeyState](capacity(maxEntries))}
}

// Get returns a key's state and marks it as recently used. An overwritten key
// counts as a miss.
func (c *StateCache) Get(key []byte) (KeyState, bool) {
	s, ok := c.GetOverwritten(key)
	return s, ok && !s.Overwritten
}

// GetOverwritten is like Get, but also returns the partial state of an
// overwritten key.
func (c *StateCache) GetOverwritten(key []byte) (KeyState, bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if known, ok := c.states.Get(string(key)); ok && !known.stampOnly() {
		return *known, true
	}
	return KeyState{}, false
}

// Peek is like Get, but does not mark the key as used.
func (c *StateCache) Peek(key []byte) (KeyState, bool) {
	s, ok := c.PeekOverwritten(key)
	return s, ok && !s.Overwritten
}

// PeekOverwritten is like GetOverwritten, but does not mark the key as used.
func (c *StateCache) PeekOverwritten(key []byte) (KeyState, bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if known, ok := c.states.Peek(string(key)); ok && !known.stampOnly() {
		return *known, true
	}
	return KeyState{}, false
}

// Follow makes LastPut notice later puts of a key that is not cached. It says nothing about
// the key's state.
func (c *StateCache) Follow(key []byte) { c.Learn(key, KeyState{MemberMod: -1, Overwritten: true}) }

// LastPut returns the stamp of a key's last known put, or 0 if the key is absent or unknown.
func (c *StateCache) LastPut(key []byte) int64 {
	c.mu.Lock()
	defer c.mu.Unlock()
	if known, ok := c.states.Peek(string(key)); ok {
		return known.Stamp
	}
	return 0
}

// Has reports whether Peek would find the key.
func (c *StateCache) Has(key []byte) bool {
	_, ok := c.Peek(key)
	return ok
}

// Learn stores a key's state, unless a newer one is cached. It does not mark an
// existing key as used, because the caller has usually just called Get.
func (c *StateCache) Learn(key []byte, state KeyState) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.learnLocked(key, state)
}

// Refresh updates the state of a cached key, unless a newer one is cached. It
// does not mark the key as used.
func (c *StateCache) Refresh(key []byte, state KeyState) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if known, ok := c.states.Peek(string(key)); ok {
		known.update(state)
	}
}

// Forget removes a key whose cached state is older than the member revision
// rev.
func (c *StateCache) Forget(key []byte, rev int64) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if known, ok := c.states.Peek(string(key)); ok && known.MemberMod < rev {
		c.states.Remove(string(key))
	}
}

// Overwrite records a put of a cached key, of which only the stamp is known, and that its member
// revision is at least rev. If the key existed, its create revisions stay valid. Otherwise
// the key counts as a miss.
func (c *StateCache) Overwrite(key []byte, stamp, rev int64) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if known, ok := c.states.Peek(string(key)); ok && known.MemberMod < rev {
		known.Overwritten, known.Own, known.Stamp, known.MemberMod = true, false, stamp, rev
	}
}

func (c *StateCache) learnLocked(key []byte, state KeyState) {
	if known, ok := c.states.Peek(string(key)); ok {
		known.update(state)
		return
	}
	c.states.Add(string(key), new(state))
}
