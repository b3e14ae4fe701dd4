package backup

import (
	"slices"
	"strconv"
	"strings"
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

// Show returns a key or a value as one word of a line. It quotes those that would
// break the line or control a terminal.
func Show(b []byte) string {
	text := string(b)
	if quoted := strconv.Quote(text); text == "" || strings.Contains(text, " ") || quoted[1:len(quoted)-1] != text {
		return quoted
	}
	return text
}
