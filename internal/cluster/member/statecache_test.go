package member

import (
	"fmt"
	"math"
	"slices"
	"sync"
	"testing"

	"github.com/stretchr/testify/require"
	"pgregory.net/rapid"
)

type entry struct {
	key   string
	state KeyState
}

// naiveCache is a cache kept as a list, least recently used key first.
type naiveCache struct {
	max     int
	entries []entry
}

func (n *naiveCache) find(key string) int {
	return slices.IndexFunc(n.entries, func(e entry) bool { return e.key == key })
}

// use moves a key to the end and returns its state.
func (n *naiveCache) use(key string) *KeyState {
	i := n.find(key)
	if i < 0 {
		return nil
	}
	e := n.entries[i]
	n.entries = append(slices.Delete(n.entries, i, i+1), e)
	return &n.entries[len(n.entries)-1].state
}

func (n *naiveCache) learn(key string, s KeyState) {
	if n.find(key) >= 0 {
		n.refresh(key, s)
		return
	}
	n.entries = append(n.entries, entry{key, s})
	if len(n.entries) > n.max {
		n.entries = n.entries[1:]
	}
}

func (n *naiveCache) refresh(key string, s KeyState) {
	if i := n.find(key); i >= 0 && s.MemberMod >= n.entries[i].state.MemberMod {
		n.entries[i].state = s
	}
}

func (n *naiveCache) overwrite(key string, stamp, rev int64) {
	i := n.find(key)
	if i >= 0 && n.entries[i].state.MemberMod < rev {
		s := &n.entries[i].state
		*s = KeyState{MemberMod: rev, MemberCreate: s.MemberCreate, Stamp: stamp, Overwritten: true}
	}
}

func TestStateCacheModel(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		size := rapid.IntRange(1, 4).Draw(t, "size")
		c, model := NewStateCache(size), &naiveCache{max: size}
		keys := rapid.SampledFrom([]string{"", "a", "b", "c", "d", "e", "f"})
		buf := make([]byte, 0, 8)
		rev := int64(0)
		step := func(do func(key []byte, s KeyState)) func(*rapid.T) {
			return func(t *rapid.T) {
				rev++ // makes each step's state unique
				mod := rapid.Int64Range(1, 8).Draw(t, "native mod")
				do(append(buf[:0], keys.Draw(t, "key")...), KeyState{MemberMod: mod, MemberCreate: rapid.Int64Range(0, mod).Draw(t, "create"), Stamp: rev})
				clear(buf[:1]) // the cache must not keep the caller's bytes
			}
		}
		t.Repeat(map[string]func(*rapid.T){
			"get": step(func(key []byte, _ KeyState) {
				got, ok := c.Get(key)
				want := model.use(string(key))
				require.Equal(t, want != nil && !want.Overwritten, ok)
				require.Equal(t, ok, c.Has(key))
				if ok {
					require.Equal(t, *want, got)
				}
			}),
			"get overwritten": step(func(key []byte, _ KeyState) {
				got, ok := c.GetOverwritten(key)
				want := model.use(string(key))
				known := want != nil && (!want.Overwritten || want.MemberCreate != 0)
				require.Equal(t, known, ok)
				again, ok := c.PeekOverwritten(key)
				require.Equal(t, known, ok)
				require.Equal(t, got, again)
				if ok {
					require.Equal(t, *want, got)
				}
			}),
			"last put": step(func(key []byte, _ KeyState) {
				var want int64
				if i := model.find(string(key)); i >= 0 {
					want = model.entries[i].state.Stamp
				}
				require.Equal(t, want, c.LastPut(key))
			}),
			"follow": step(func(key []byte, _ KeyState) {
				c.Follow(key)
				if model.find(string(key)) < 0 {
					model.learn(string(key), KeyState{MemberMod: -1, Overwritten: true})
				}
			}),
			"overwrite": step(func(key []byte, s KeyState) {
				c.Overwrite(key, s.Stamp, s.MemberMod)
				model.overwrite(string(key), s.Stamp, s.MemberMod)
			}),
			"forget": step(func(key []byte, s KeyState) {
				c.Forget(key, s.MemberMod)
				model.entries = slices.DeleteFunc(model.entries, func(e entry) bool { return e.key == string(key) && e.state.MemberMod < s.MemberMod })
			}),
			"learn":   step(func(key []byte, s KeyState) { c.Learn(key, s); model.learn(string(key), s) }),
			"refresh": step(func(key []byte, s KeyState) { c.Refresh(key, s); model.refresh(string(key), s) }),
			"":        func(t *rapid.T) { require.Equal(t, len(model.entries), c.entries()) },
		})
	})
}

// entries returns the number of cached keys.
func (c *StateCache) entries() int { return len(c.states.Values()) }

func TestSize(t *testing.T) {
	for _, size := range []int{-1, 0, 1, 2, 1025, 1 << 16} {
		c := NewStateCache(size)
		for i := range 4*size + 200 {
			c.Learn(fmt.Appendf(nil, "key-%d", i), KeyState{MemberMod: int64(i + 1)})
			if size > 1<<12 && i+1 == size*3/4 {
				require.Greater(t, c.entries(), i*99/100, "few keys are evicted below capacity")
			}
		}
		require.Equal(t, max(size, 1), c.entries())
	}
}

func TestCacheCapacityIsCapped(t *testing.T) {
	require.Equal(t, maxCacheEntries, capacity(math.MaxInt))
}

func TestRefreshNeitherPromotesNorInserts(t *testing.T) {
	c := NewStateCache(2)
	c.Learn([]byte("a"), KeyState{MemberMod: 1})
	c.Learn([]byte("b"), KeyState{MemberMod: 2})
	c.Refresh([]byte("a"), KeyState{MemberMod: 3})
	c.Refresh([]byte("x"), KeyState{MemberMod: 4})
	c.Learn([]byte("c"), KeyState{MemberMod: 5})
	_, ok := c.Get([]byte("a"))
	require.False(t, ok, "a refresh does not count as a use")
	_, ok = c.Get([]byte("x"))
	require.False(t, ok, "a refresh does not insert")
}

// TestConcurrentUseNeverGoesBack races writers that store old and new states of
// the same keys.
func TestConcurrentUseNeverGoesBack(t *testing.T) {
	const keys, rounds = 64, 200
	c := NewStateCache(1 << 14)
	var wg sync.WaitGroup
	for w := range 4 {
		wg.Go(func() {
			seen := make([]int64, keys)
			for r := range rounds {
				for k := range keys {
					key, s := fmt.Appendf(nil, "key-%d", k), KeyState{MemberMod: int64(1 + r*(w+1))}
					s.Stamp = 2 * s.MemberMod
					if w%2 == 0 {
						c.Learn(key, s)
					} else {
						c.Refresh(key, s)
					}
					got, ok := c.Get(key)
					if ok && (got.MemberMod < seen[k] || got.Stamp != 2*got.MemberMod || w%2 == 0 && got.MemberMod < s.MemberMod) {
						t.Errorf("key %d: %+v after %d, having stored %d", k, got, seen[k], s.MemberMod)
						return
					}
					seen[k] = got.MemberMod
				}
			}
		})
	}
	wg.Wait()
	require.Equal(t, keys, c.entries())
}

func BenchmarkCache(b *testing.B) {
	keys := make([][]byte, 10000)
	c := NewStateCache(len(keys))
	for i := range keys {
		keys[i] = fmt.Appendf(nil, "/registry/pods/namespace-%03d/pod-%07d", i/100, i)
		c.Learn(keys[i], KeyState{MemberMod: 1})
	}
	for name, do := range map[string]func(key []byte, i int){
		"get":     func(key []byte, _ int) { c.Get(key) },
		"refresh": func(key []byte, i int) { c.Refresh(key, KeyState{MemberMod: int64(i)}) },
		"learn":   func(key []byte, i int) { c.Learn(key, KeyState{MemberMod: int64(i)}) },
	} {
		b.Run(name, func(b *testing.B) {
			b.ReportAllocs()
			b.RunParallel(func(pb *testing.PB) {
				for i := 0; pb.Next(); i++ {
					do(keys[i%len(keys)], i)
				}
			})
		})
	}
}
