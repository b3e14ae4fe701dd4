package backup

import (
	"iter"
	"slices"
	"strconv"
	"strings"

	"go.etcd.io/etcd/api/v3/mvccpb"
)

// Selection chooses keys. The zero value chooses all.
type Selection struct {
	Prefixes []string
	Keys     []string
}

func (s Selection) has(key []byte) bool {
	if len(s.Prefixes)+len(s.Keys) == 0 {
		return true
	}
	text := string(key)
	return slices.Contains(s.Keys, text) ||
		slices.ContainsFunc(s.Prefixes, func(prefix string) bool { return strings.HasPrefix(text, prefix) })
}

// Chooses is a snapshot.Filter.
func (s Selection) Chooses(_ uint64, key []byte) bool { return s.has(key) }

// filter passes on the chosen pairs, and any error.
func (s Selection) filter(pairs iter.Seq2[*mvccpb.KeyValue, error]) iter.Seq2[*mvccpb.KeyValue, error] {
	return func(yield func(*mvccpb.KeyValue, error) bool) {
		for kv, err := range pairs {
			if (err != nil || s.has(kv.Key)) && !yield(kv, err) {
				return
			}
		}
	}
}

// Show returns a key or a value as one word of a line. It quotes those that would
// break the line or control a terminal.
func Show(b []byte) string {
	text := string(b)
	if quoted := strconv.Quote(text); text == "" || strings.Contains(text, " ") || quoted[1:len(quoted)-1] != text {
		return quoted
	}
	return text
}
