package advice

import (
	"bytes"
	"cmp"
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"strconv"
	"strings"

	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/cli"
	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/keyspace"
)

// This file samples which keys share a revision, and predicts the writes that would span
// members. Such a write needs a two-phase commit.

// Spanning describes the writes that would change keys on several members. A write is one
// revision, such as a transaction or a range delete.
type Spanning struct {
	Share  float64 `json:"share_of_writes"` // from 0 to 1
	Causes []Cause `json:"causes"`          // the most frequent
}

// Cause names where spanning writes have their keys: in two prefixes, or all over one.
type Cause struct {
	Prefixes []format.QuotedKey `json:"prefixes"`
	Share    float64            `json:"share_of_writes"`
}

const (
	// sampledRevisions gives a share with a standard error below one point.
	sampledRevisions = 1 << 12
	// keysPerRevision bounds the memory of a sampled revision.
	keysPerRevision = 16
	shownCauses     = 5
)

// revisionSample is a uniform sample of an etcd's revisions.
type revisionSample struct {
	count  int
	keys   [][][]byte // by revision
	random *rand.Rand
}

// AddRevision counts the keys that one revision has put or deleted, of which there must be
// at least one. Call AddWrite for each key too.
func (c *Census) AddRevision(keys [][]byte) {
	s := &c.revisions
	s.count++
	at := len(s.keys)
	if at < sampledRevisions {
		s.keys = append(s.keys, nil)
	} else if at = s.random.IntN(s.count); at >= sampledRevisions {
		return
	}
	kept := make([][]byte, min(len(keys), keysPerRevision))
	for i := range kept { // evenly spaced, with the first and the last
		kept[i] = shortened(keys[i*(len(keys)-1)/max(len(kept)-1, 1)])
	}
	s.keys[at] = kept
}

// transaction is a sampled revision with several keys.
type transaction struct {
	keys  [][]byte
	share float64 // of all revisions
}

// transactionsOf returns the sampled transactions, and whether any revision was counted.
func transactionsOf(etcds []Etcd) (all []transaction, counted bool) {
	total := 0
	for _, e := range etcds {
		total += e.Census.revisions.count
	}
	for _, e := range etcds {
		s := e.Census.revisions
		for _, keys := range s.keys {
			if len(keys) > 1 {
				all = append(all, transaction{keys, float64(s.count) / float64(len(s.keys)) / float64(total)})
			}
		}
	}
	return all, total > 0
}

// stray returns a key that is on another member than the first key, or nil.
func (t transaction) stray(ring *keyspace.Ring) []byte {
	first := ring.MemberOf(t.keys[0])
	for _, key := range t.keys[1:] {
		if ring.MemberOf(key) != first {
			return key
		}
	}
	return nil
}

func (m model) spanningShare(ring *keyspace.Ring) (share float64) {
	for _, t := range m.transactions {
		if t.stray(ring) != nil {
			share += t.share
		}
	}
	return share
}

// fork is where two keys part: the prefix that they share, and each one's next segment.
type fork struct{ shared, a, b string }

func forkOf(a, b []byte, separator byte) fork {
	if bytes.Compare(a, b) > 0 {
		a, b = b, a
	}
	for n := 1; ; n++ {
		shared, nextA, nextB := firstSegments(a, n-1, separator), firstSegments(a, n, separator), firstSegments(b, n, separator)
		if !bytes.Equal(nextA, nextB) || len(nextA) == len(shared) {
			return fork{string(shared), string(nextA), string(nextB)}
		}
	}
}

// spanning returns nil if no writes were counted.
func (m model) spanning(p plan) *Spanning {
	if !m.hasRevisions {
		return nil
	}
	shares := map[fork]float64{}
	for _, t := range m.transactions {
		if key := t.stray(p.ring); key != nil {
			shares[forkOf(t.keys[0], key, m.separator)] += t.share
		}
	}
	merged := map[fork]float64{} // rare pairs, such as those of two tenants, count for their parent
	for f, share := range shares {
		if share < frequent {
			f = fork{f.shared, f.shared, f.shared}
		}
		merged[f] += share
	}
	s := &Spanning{Share: p.spanning, Causes: []Cause{}}
	forks := slices.SortedFunc(maps.Keys(merged), func(f, g fork) int {
		return cmp.Or(cmp.Compare(merged[g], merged[f]), cmp.Compare(f.a, g.a), cmp.Compare(f.b, g.b))
	})
	for _, f := range forks[:min(len(forks), shownCauses)] {
		prefixes := slices.Compact([]format.QuotedKey{format.QuotedKey(f.a), format.QuotedKey(f.b)})
		s.Causes = append(s.Causes, Cause{Prefixes: prefixes, Share: merged[f]})
	}
	return s
}

func (s *Spanning) text() string {
	if s.Share == 0 {
		return "None of the counted writes would span members.\n"
	}
	var text strings.Builder
	fmt.Fprintf(&text, "%.1f%% of the writes would span members, and need a two-phase commit. To avoid that, "+
		"give keys that change together the same prefix, such as /TENANT/.\n\n", 100*s.Share)
	table := cli.Table{Header: []string{"CHANGED TOGETHER", "SHARE OF WRITES"}}
	for _, c := range s.Causes {
		var quoted []string
		for _, prefix := range c.Prefixes {
			quoted = append(quoted, strconv.Quote(string(prefix)))
		}
		if len(quoted) == 1 {
			quoted[0] = "keys within " + quoted[0]
		}
		table.Rows = append(table.Rows, []string{list(quoted), cli.Bar(c.Share)})
	}
	_ = table.Write(&text) // a Builder does not fail
	return text.String()
}
