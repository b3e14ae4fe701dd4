package placement

import (
	"fmt"
	"strconv"
	"strings"

	"github.com/dustin/go-humanize"

	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/cli"
	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/keyspace"
)

// Report is the output of `metaetcd placement`.
type Report struct {
	Rules   []RuleUsage `json:"rules"`   // in key order
	NoRule  RuleUsage   `json:"no_rule"` // the keys that Sharding places
	Members []Member    `json:"members"` // sorted by name
	Move    *Move       `json:"move,omitempty"`
}

// Move is a move under way.
type Move struct {
	Stage format.Stage `json:"stage"`
	// From and To are the members of the layout that it began with, and of the one
	// that it was to reach.
	From []string `json:"from"`
	To   []string `json:"to"`
	// Size is that of the keys whose members differ in the two layouts.
	Size
	// Strays are the copies or leftovers of these keys.
	Strays Size `json:"strays"`
	// Incomplete is set if a member could not be read.
	Incomplete bool `json:"incomplete,omitempty"`
}

// moveOf returns the move under way without its sizes, or nil.
func moveOf(t format.TopologyRecord) *Move {
	state := t.State()
	if state.Other == nil {
		return nil
	}
	m := &Move{Stage: state.Stage, From: t.Layout().Names(), To: state.Other.Names()}
	if state.Stage == format.StagePurging {
		m.From, m.To = m.To, m.From
	}
	return m
}

func (m *Move) table() cli.Table {
	size := append(m.cells(), fmt.Sprint(m.Strays.Keys))
	if m.Incomplete {
		size = atLeast(size)
	}
	return cli.Table{
		Header: []string{"MOVE", "FROM", "TO", "KEYS", "BYTES", "STRAYS"},
		Rows: [][]string{
			append([]string{string(m.Stage), strings.Join(m.From, " "), strings.Join(m.To, " ")}, size...),
		},
	}
}

func atLeast(cells []string) (partial []string) {
	for _, c := range cells {
		partial = append(partial, "at least "+c)
	}
	return partial
}

// Size is a number of keys, and the bytes of their names and values.
type Size struct {
	Keys  int64 `json:"keys"`
	Bytes int64 `json:"bytes"`
}

func (s *Size) add(o Size) { s.Keys, s.Bytes = s.Keys+o.Keys, s.Bytes+o.Bytes }

func (s Size) cells() []string { return []string{fmt.Sprint(s.Keys), humanize.Bytes(uint64(s.Bytes))} }

// Rule is a placement rule.
type Rule struct {
	Prefix   format.QuotedKey `json:"prefix,omitempty"`
	Start    format.QuotedKey `json:"start,omitempty"`
	End      format.QuotedKey `json:"end,omitempty"`
	Members  []string         `json:"members"` // never empty
	Segments int              `json:"segments"`
}

func describe(ring *keyspace.Ring, r keyspace.Rule) Rule {
	if len(r.Members) == 0 {
		r.Members = ring.Names()
	}
	return Rule{
		Prefix:   format.QuotedKey(r.Prefix),
		Start:    format.QuotedKey(r.Start),
		End:      format.QuotedKey(r.End),
		Members:  r.Members,
		Segments: r.Segments,
	}
}

func (r Rule) name() string {
	return keyspace.Rule{Prefix: string(r.Prefix), Start: string(r.Start), End: string(r.End)}.String()
}

// noRule stands in the place of a rule's name.
const noRule = "no rule"

// RuleUsage is a rule with the size of the keys that it places. Those of the
// rules within it do not count.
type RuleUsage struct {
	Rule
	Size
	// Incomplete is set if one of its members could not be read.
	Incomplete bool `json:"incomplete,omitempty"`
}

func (u RuleUsage) row(name string) []string {
	size := u.cells()
	if u.Incomplete {
		size = atLeast(size)
	}
	return append([]string{name, strings.Join(u.Members, " "), fmt.Sprint(u.Segments)}, size...)
}

// Member is a member with the size of the keys that it owns.
type Member struct {
	Name string `json:"name"`
	Size
	// Strays are the keys that it holds and another member owns. They count
	// nowhere else.
	Strays   Size     `json:"strays"`
	Prefixes []Prefix `json:"prefixes"`        // the largest first
	Error    string   `json:"error,omitempty"` // why it could not be read
}

// Prefix is a prefix with the size of its keys on one member.
type Prefix struct {
	Prefix format.QuotedKey `json:"prefix"`
	Size
}

func (r *Report) tables() []cli.Table {
	rules := cli.Table{Header: []string{"RULE", "MEMBERS", "SEGMENTS", "KEYS", "BYTES"}}
	for _, u := range r.Rules {
		rules.Rows = append(rules.Rows, u.row(u.name()))
	}
	rules.Rows = append(rules.Rows, r.NoRule.row(noRule))

	var total Size
	for _, m := range r.Members {
		total.add(m.Size)
	}
	members := cli.Table{Header: []string{"MEMBER", "KEYS", "BYTES", "SHARE", "STRAYS"}}
	prefixes := cli.Table{Header: []string{"MEMBER", "PREFIX", "KEYS", "BYTES"}}
	for _, m := range r.Members {
		if m.Error != "" {
			members.Rows = append(members.Rows, []string{m.Name, "unavailable", "?", "?", "?"})
			continue
		}
		share := fmt.Sprintf("%.0f%%", 100*float64(m.Bytes)/float64(max(total.Bytes, 1)))
		members.Rows = append(members.Rows,
			append(append([]string{m.Name}, m.cells()...), share, fmt.Sprint(m.Strays.Keys)))
		for _, p := range m.Prefixes {
			prefixes.Rows = append(prefixes.Rows,
				append([]string{m.Name, strconv.Quote(string(p.Prefix))}, p.cells()...))
		}
	}
	tables := []cli.Table{rules, members}
	if len(prefixes.Rows) > 0 {
		tables = append(tables, prefixes)
	}
	if r.Move != nil {
		tables = append(tables, r.Move.table())
	}
	return tables
}
