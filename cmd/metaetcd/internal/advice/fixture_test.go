package advice

import (
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/metaetcd/metaetcd/internal/cluster/configfile"
	"github.com/metaetcd/metaetcd/internal/cluster/topology"
	"github.com/metaetcd/metaetcd/internal/keyspace"
)

const (
	mb, gb  = 1e6, 1e9
	widgets = "/registry/example.com/widgets/"
	window  = 10 // seconds
)

// pair is a key with its size, and the bytes that are written to it in the window.
type pair struct {
	key            string
	bytes, written int64
}

// keys returns n keys that share some bytes, and some bytes written per second. The
// format has a verb for their number.
func keys(format string, n int, bytes, written float64) (all []pair) {
	for i := range n {
		all = append(all, pair{fmt.Sprintf(format, i), int64(bytes) / int64(n), int64(written) * window / int64(n)})
	}
	return all
}

// resource returns a resource in 50 even namespaces.
func resource(name string, bytes, written float64) []pair {
	return keys("/registry/"+name+"/team-%d/object", 50, bytes, written)
}

// uneven returns keys in 40 namespaces, of which the n-th has 1/n of the first's bytes.
func uneven(prefix string, bytes, written float64) (all []pair) {
	const harmonic = 4.2785
	for n := 1.0; n <= 40; n++ {
		all = append(all, keys(fmt.Sprintf("%steam-%g/%%d", prefix, n), 40/int(n)+1, bytes/harmonic/n, written/harmonic/n)...)
	}
	return all
}

// plane returns the keys of a small control plane, and further ones.
func plane(more ...[]pair) []pair {
	return slices.Concat(slices.Concat(more...),
		[]pair{{"/registry/namespaces/kube-system", 300, 0}, {keyspace.APIServerCompactionKey, 20, 0}},
		resource("roles", 10*mb, 0), resource("pods", 50*mb, 20e3), resource("events", 20*mb, 10e3), resource("leases", mb, 20e3))
}

// measured adds the census of some keys to an etcd.
func measured(e Etcd, pairs []pair) Etcd {
	e.Census = NewCensus(1)
	if !e.Snapshot {
		e.Seconds = window
	}
	for _, p := range pairs {
		e.Census.AddKey([]byte(p.key), p.bytes)
		if p.written > 0 {
			e.Census.AddWrite([]byte(p.key), p.written)
		}
	}
	return e
}

// pasted returns the ring of a configuration file with a layout's members and rules.
func pasted(t require.TestingT, dir string, l *Layout) *keyspace.Ring {
	var names []string
	for _, m := range l.Members {
		names = append(names, m.Member)
	}
	path := filepath.Join(dir, "metaetcd.yaml")
	require.NoError(t, os.WriteFile(path, []byte(l.YAML), 0o600))
	file, err := configfile.Read(path)
	require.NoError(t, err, l.YAML)
	cfg, err := file.Settings()
	require.NoError(t, err, l.YAML)
	ring, err := keyspace.NewRing(names, topology.DefaultSlots, cfg.Placement.Policy)
	require.NoError(t, err)
	ring, err = ring.WithRules(cfg.Placement.Rules, cfg.Placement.Policy.Separator)
	require.NoError(t, err, l.YAML)
	return ring
}

func membersOf(ring *keyspace.Ring, prefix string) []int {
	return ring.MembersOf([]byte(prefix), keyspace.PrefixEnd([]byte(prefix)))
}

// requireSound checks what every layout promises, with the ring that its YAML gives.
func requireSound(t *testing.T, l *Layout, pairs []pair) *keyspace.Ring {
	t.Helper()
	ring := pasted(t, t.TempDir(), l)
	held := make([]float64, len(l.Members))
	var total float64
	for _, p := range pairs {
		held[ring.MemberOf([]byte(p.key))] += float64(p.bytes)
		total += float64(p.bytes)
	}
	for i, m := range l.Members {
		require.InDelta(t, held[i]/total, m.OfBytes, 0.01, m.Member)
		require.LessOrEqual(t, m.Needs, headroom*MaxQuota, m.Member)
	}
	for _, p := range pairs {
		if root, ok := strings.CutSuffix(p.key, systemNamespace); ok {
			require.Len(t, membersOf(ring, root+leases), 1, "leases are on one member\n%s", l.YAML)
		}
	}
	return ring
}

func actions(a *Advice) (all []Action) {
	for _, s := range a.Steps {
		all = append(all, s.Action)
	}
	return all
}
