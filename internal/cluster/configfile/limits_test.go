package configfile_test

import (
	"fmt"
	"os"
	"path/filepath"
	"runtime"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/metaetcd/metaetcd/internal/cluster/configfile"
)

// repeat joins n copies of a format, in which {i} is the number of the copy, and {next} is one more.
func repeat(n int, format string) string {
	var text strings.Builder
	for i := range n {
		text.WriteString(strings.NewReplacer("{i}", fmt.Sprint(i), "{next}", fmt.Sprint(i+1)).Replace(format))
	}
	return text.String()
}

// allocated returns the bytes that f allocates in all, which bound its memory and, unlike
// its time, do not depend on the machine.
func allocated(f func()) uint64 {
	var before, after runtime.MemStats
	runtime.ReadMemStats(&before)
	f()
	runtime.ReadMemStats(&after)
	return after.TotalAlloc - before.TotalAlloc
}

func TestFilesBeyondALimitAreRefusedInBoundedMemory(t *testing.T) {
	for name, c := range map[string]struct{ text, want string }{
		"40,000 members": {"members:\n" + repeat(40_000, "- {name: m{i}, endpoints: 'a:1'}\n"), "the limit of 256 KiB"},
		"1,001 members":  {"members:\n" + repeat(1001, "- {name: m{i}}\n"), "line 1, column 1: members: the list exceeds the limit of 1000 items"},
		"doubling merges": {
			"spares:\n- &a0 {name: a}\n" + repeat(24, "- &a{next} {<<: [*a{i}, *a{i}]}\n"), "aliases expanded, the file exceeds the limit of 1 MiB",
		},
		"a chain of merges":  {"spares:\n- &a0 {name: a}\n" + repeat(900, "- &a{next} {<<: *a{i}}\n"), "the limit of 64 levels"},
		"aliases of a list":  {"serve:\n  a: &a [" + repeat(1000, "a:1,") + "]\nspares:\n" + repeat(1000, "- {endpoints: *a}\n"), "the limit of 1 MiB"},
		"aliases of a value": {"user: &a " + strings.Repeat("a", 100_000) + "\nspares:\n" + repeat(1000, "- {cert: *a}\n"), "the limit of 1 MiB"},
		"many keys":          {"serve:\n" + repeat(20_000, "  k{i}:\n"), "line 1, column 1: serve: it exceeds the limit of 256 keys"},
		"one key many times": {"spares:\n" + repeat(200, "- {"+repeat(256, "a,")+"}\n"), "line 2 has this key already"},
		"deep lists":         {"user: " + strings.Repeat("[", 5000) + strings.Repeat("]", 5000), "the limit of 64 levels"},
	} {
		var err error
		bytes := allocated(func() { _, err = configfile.Parse([]byte(c.text)) })
		require.ErrorContains(t, err, c.want, name)
		require.Less(t, bytes, uint64(64<<20), name)
		t.Logf("%s: %d kB allocate %d MB", name, len(c.text)/1e3, bytes/1e6)
	}
}

func TestAHugeFileIsNotRead(t *testing.T) {
	path := filepath.Join(t.TempDir(), "snapshot.db")
	require.NoError(t, os.WriteFile(path, nil, 0o600))
	require.NoError(t, os.Truncate(path, 1<<30))
	var err error
	require.Less(t, allocated(func() { _, err = configfile.Read(path) }), uint64(4<<20))
	require.ErrorContains(t, err, "snapshot.db: the file exceeds the limit of 256 KiB")
}

// largeFile has members of three servers that share their flags, and rules for some of them.
func largeFile(members int) []byte {
	return []byte("coordinator: &shared {endpoints: 'clock:1', user: 'root:secret', etcd-flags: {snapshot-count: 1}}\nmembers:\n" +
		repeat(members, "- {<<: *shared, name: m{i}, endpoints: [https://m{i}-0.example:2379, https://m{i}-1.example:2379, https://m{i}-2.example:2379]}\n") +
		"placement:\n" + repeat(members*4/10, "- {prefix: /tenants/{i}/, members: [m{i}]}\n"))
}

func readAndCheck(tb testing.TB, text []byte) {
	f, err := configfile.Parse(text)
	require.NoError(tb, err)
	require.NoError(tb, f.Check())
	require.Len(tb, f.Hosts(), 1+3*len(f.Members))
}

func TestMemoryGrowsWithTheFile(t *testing.T) {
	usual, largest := largeFile(100), largeFile(1000)
	readAndCheck(t, usual) // loads what is loaded once
	require.Less(t, allocated(func() { readAndCheck(t, largest) }), 15*allocated(func() { readAndCheck(t, usual) }))
}

func BenchmarkReadAndCheck(b *testing.B) {
	for _, members := range []int{10, 100, 1000} {
		b.Run(fmt.Sprint("members=", members), func(b *testing.B) {
			text := largeFile(members)
			for b.Loop() {
				readAndCheck(b, text)
			}
		})
	}
}
