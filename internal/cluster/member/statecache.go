// Package statecache remembers what a process last knew of the native state of keys on their members, so that a
// write can pin the state it relies on without a read before it.
//
// What is cached may be out of date at any time: a write that is pinned to it is refused by the member then, and
// reads. The cache promises that it never goes back: while a key stays cached, its knowledge never becomes
// older. Which keys stay is decided by what the process itself uses; the stream of everybody's writes keeps
// them fresh (Refresh, Forget) but brings in no others.
//
// States that are Own are used without a pin where nobody else writes. So whatever the stream tells of a later change has to end that.
package member

import (
	"sync"

	"github.com/hashicorp/golang-lru/v2/simplelru"
)

// KeyState is what was known of a key at one revision of its member.
type KeyState struct {
	// NativeMod and NativeCreate are the member's revisions of the key. NativeCreate is 0 if the key is absent;
	// NativeMod is then the member revision of that knowledge, of a delete or of a read.
	NativeMod, NativeCreate int64

	// Stamp (ModRevision), Create, Version and Lease are the user's view of the key.
	Stamp, Create, Version, Lease int64

	// VersionBase is what Version has above the member's own; see record.Header.
	VersionBase int64

	Own bool // see translate.State

	// Overwritten: others have put the key since, and did not tell all. Version and Lease are out of date.
	Overwritten bool
}

// update never goes back.
func (s *KeyState) update(to KeyState) {
	if to.NativeMod < s.NativeMod {
		return
	}
	to.Own = to.Own || s.Own && to.NativeMod == s.NativeMod
	*s = to
}

// StateCache is a bounded map from user keys to their States that evicts the least
// recently used key. It is safe for concurrent use, and its methods keep no
// reference to the key.
type StateCache struct {
	mu     sync.Mutex
	states *simplelru.LRU[string, *KeyState] // updated in place, which does not count as a use
}

// mostEntries bounds a cache.
const mostEntries = 1 << 24

func capacity(maxEntries int) int { return min(max(maxEntries, 1), mostEntries) }

// NewStateCache returns a cache of at most maxEntries keys; at least one is kept.
func NewStateCache(maxEntries int) *StateCache {
	states, _ := simplelru.NewLRU[string, *KeyState](capacity(maxEntries), nil) // fails only for a size below 1
	return &StateCache{states: states}
}

// Get returns what is known of a key and counts as a use of it. One that was overwritten is not known.
func (c *StateCache) Get(key []byte) (KeyState, bool) {
	s, ok := c.GetOverwritten(key)
	return s, ok && !s.Overwritten
}

// GetOverwritten is Get for those who can do with what is left of a key that was overwritten.
func (c *StateCache) GetOverwritten(key []byte) (KeyState, bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if known, ok := c.states.Get(string(key)); ok {
		return *known, true
	}
	return KeyState{}, false
}

// Peek is Get, but no use of the key.
func (c *StateCache) Peek(key []byte) (KeyState, bool) {
	s, ok := c.PeekOverwritten(key)
	return s, ok && !s.Overwritten
}

// PeekOverwritten is GetOverwritten, but no use of the key.
func (c *StateCache) PeekOverwritten(key []byte) (KeyState, bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if known, ok := c.states.Peek(string(key)); ok {
		return *known, true
	}
	return KeyState{}, false
}

// Has reports whether anything is known of a key. It is no use of the key.
func (c *StateCache) Has(key []byte) bool {
	_, ok := c.Peek(key)
	return ok
}

// Learn inserts or replaces what is known of a key, unless something newer is known. It is no use of a key that was known: who learns
// of one has mostly just got it.
func (c *StateCache) Learn(key []byte, state KeyState) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.learnLocked(key, state)
}

// Refresh replaces what is known of a key if the key is cached, unless something newer is known. It is no use of
// the key.
func (c *StateCache) Refresh(key []byte, state KeyState) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if known, ok := c.states.Peek(string(key)); ok {
		known.update(state)
	}
}

// Forget drops what is known of a key as of before a revision of its member.
func (c *StateCache) Forget(key []byte, rev int64) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if known, ok := c.states.Peek(string(key)); ok && known.NativeMod < rev {
		c.states.Remove(string(key))
	}
}

// Overwrite takes in that somebody has put a key. If it was there, what creates it stays known; otherwise the key is forgotten.
func (c *StateCache) Overwrite(key []byte, stamp, rev int64) {
	c.mu.Lock()
	defer c.mu.Unlock()
	switch known, ok := c.states.Peek(string(key)); {
	case !ok || known.NativeMod >= rev:
	case known.NativeCreate == 0:
		c.states.Remove(string(key))
	default:
		known.Overwritten, known.Own, known.Stamp, known.NativeMod = true, false, stamp, rev
	}
}

func (c *StateCache) learnLocked(key []byte, state KeyState) {
	if known, ok := c.states.Peek(string(key)); ok {
		known.update(state)
		return
	}
	c.states.Add(string(key), new(state))
}
