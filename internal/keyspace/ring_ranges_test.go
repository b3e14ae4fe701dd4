package keyspace

import (
	"bytes"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"
	"pgregory.net/rapid"
)

func TestMembersOf(t *testing.T) {
	const all = "all members"
	for _, tt := range []struct {
		name     string
		segments int
		key, end string
		want     any // the keys whose members are expected, or all
	}{
		{"single key", 0, "a", "", []string{"a"}},
		{"range", 0, "a", "b", all},
		{"from key", 0, "a", "\x00", all},
		{"everything", 0, "\x00", "\x00", all},
		{"empty range", 0, "b", "b", []string(nil)},
		{"inverted range", 0, "b", "a", []string(nil)},
		{"one key as a range", 0, "a", "a\x00", []string{"a"}},
		{"two keys as a range", 0, "a", "a\x00\x00", []string{"a", "a\x00"}},
		{"the least infinite range", 0, "a", "a\x00\x01", all},

		{"single key below a prefix", 1, "a/b", "", []string{"a/"}},
		{"whole prefix", 1, "a/", "a0", []string{"a/"}},
		{"within a prefix", 1, "a/b", "a/c", []string{"a/"}},
		{"from within to the end of a prefix", 1, "a/b", "a0", []string{"a/"}},
		{"one key beyond a prefix", 1, "a/b", "a0\x00", []string{"a/", "a0"}},
		{"two keys beyond a prefix", 1, "a/b", "a0\x00\x00", []string{"a/", "a0", "a0\x00"}},
		{"from key below a prefix", 1, "a/b", "\x00", all},
		{"two prefixes", 1, "a/", "b0", all},
		{"all prefixes of a parent", 2, "a/", "a0", all},
		{"whole prefix of two segments", 2, "a/b/", "a/b0", []string{"a/b/"}},
		{"short key", 1, "a", "", []string{"a"}},
		{"short key alone as a range", 1, "a", "a\x00", []string{"a"}},
		{"short key to its prefix", 1, "a", "a/", all},
		{"name of a prefix", 2, "a/b", "", []string{"a/b/"}},
		{"name of a prefix and the next key", 2, "a/b", "a/b\x00\x00", []string{"a/b/", "a/b\x00/"}},
		{"name of a prefix and what is below", 2, "a/b", "a/b0", all}, // includes "a/b-"
	} {
		t.Run(tt.name, func(t *testing.T) {
			r := mustNew(t, memberNames(7), slots, Policy{Segments: tt.segments})
			var want []int
			if keys, ok := tt.want.([]string); ok {
				for _, key := range keys {
					want = append(want, r.MemberOf([]byte(key)))
				}
				slices.Sort(want)
				want = slices.Compact(want)
			} else {
				want = []int{0, 1, 2, 3, 4, 5, 6}
			}
			require.Equal(t, want, r.MembersOf([]byte(tt.key), []byte(tt.end)))
		})
	}
}

func TestMembersOfHighestPrefix(t *testing.T) {
	r := mustNew(t, memberNames(5), slots, Policy{Segments: 1, Separator: 0xff})
	for _, tt := range []struct {
		key, end string
		want     []int
	}{
		{"\xffa", "\x00", []int{r.MemberOf([]byte("\xff"))}},
		{"\xffa", "\xffb", []int{r.MemberOf([]byte("\xff"))}},
		{"a\xffb", "b", []int{r.MemberOf([]byte("a\xff"))}},
		{"a\xffb", "\x00", []int{0, 1, 2, 3, 4}},
		{"\xfe\xffa", "\x00", slices.Compact(slices.Sorted(slices.Values([]int{r.MemberOf([]byte("\xfe\xff")), r.MemberOf([]byte("\xff"))})))},
	} {
		require.Equal(t, tt.want, r.MembersOf([]byte(tt.key), []byte(tt.end)), "%q to %q", tt.key, tt.end)
	}
}

// MembersOf never returns a member that owns no slots.
func TestMembersOfLeavesOutMembersWithoutSlots(t *testing.T) {
	r := mustNew(t, memberNames(5), 1, Policy{})
	require.Equal(t, []int{r.Owner(0)}, r.MembersOf([]byte{0}, []byte{0}))
}

func FuzzMembersOf(f *testing.F) {
	f.Add([]byte("a/b"), []byte("a0\x00"), []byte("a/zzz"), 1)
	f.Add([]byte("a"), []byte("a\x00\x00"), []byte("a\x00"), 0)
	f.Add([]byte("\x01"), []byte("\x00"), []byte("\xff"), 2)
	rings := make([]*Ring, 8)
	for i := range rings {
		rings[i] = mustNew(f, memberNames(5), slots, Policy{Segments: i % 4, SeparatePrefixKey: i >= 4})
	}
	f.Fuzz(func(t *testing.T, key, end, probe []byte, segments int) {
		r := rings[uint(segments)%uint(len(rings))]
		if members := r.MembersOf(key, end); contains(key, end, probe) {
			require.Contains(t, members, r.MemberOf(probe))
		}
	})
}

// The model checks every key of a small universe, built from the bytes that
// matter: zero, the separator and its successor.
func TestMembersOfIsExact(t *testing.T) {
	universe := enumerate([]byte{0, '/', '0', 'a'}, 5)
	var rings []*Ring
	for segments := range 4 {
		for _, separate := range []bool{false, true} {
			rings = append(rings, mustNew(t, memberNames(3), 8, Policy{Segments: segments, SeparatePrefixKey: separate}))
		}
	}
	name := rapid.SliceOfN(rapid.SampledFrom([]byte{0, '/', '0', 'a'}), 0, 5)
	rapid.Check(t, func(t *rapid.T) {
		r := rapid.SampledFrom(rings).Draw(t, "ring")
		key, end := name.Draw(t, "key"), name.Draw(t, "end")
		if rapid.Bool().Draw(t, "near") {
			end = append(slices.Clone(key), end...)
		}

		held := make([]bool, 3)
		slot, one := r.OneSlot(key, end)
		ask := func(k []byte) {
			if contains(key, end, k) {
				held[r.MemberOf(k)] = true
				require.True(t, !one || r.Slot(k) == slot, "%+v %q to %q: %q is in another slot", r.Policy(), key, end, k)
			}
		}
		for _, k := range universe {
			ask(k)
		}
		// An infinite range needs keys beyond the universe to reach all its
		// members.
		for _, k := range append(universe, key) {
			for range 3 {
				k = append(slices.Clip(k), 'a')
				ask(k)
			}
		}
		// So does a range whose keys start after a prefix of key.
		starts := [][]byte{key}
		for n := range append(slices.Clip(key), '/') {
			starts = append(starts, PrefixEnd(append(slices.Clip(key), '/')[:n+1]))
		}
		for _, k := range starts {
			for n := range 200 {
				ask(append(slices.Clip(k), make([]byte, n)...))
			}
		}

		var want []int
		for m, ok := range held {
			if ok {
				want = append(want, m)
			}
		}
		require.Equal(t, want, r.MembersOf(key, end), "%+v %q to %q", r.Policy(), key, end)
	})
}

// contains implements etcd's range convention.
func contains(key, end, k []byte) bool {
	switch {
	case len(end) == 0:
		return bytes.Equal(k, key)
	case len(end) == 1 && end[0] == 0:
		return bytes.Compare(k, key) >= 0
	}
	return bytes.Compare(k, key) >= 0 && bytes.Compare(k, end) < 0
}

// enumerate returns all keys of up to n bytes from the alphabet.
func enumerate(alphabet []byte, n int) [][]byte {
	keys, last := [][]byte{{}}, [][]byte{{}}
	for range n {
		var next [][]byte
		for _, k := range last {
			for _, b := range alphabet {
				next = append(next, append(slices.Clip(k), b))
			}
		}
		keys, last = append(keys, next...), next
	}
	return keys
}
