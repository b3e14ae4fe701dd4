package reshard

import (
	"fmt"
	"slices"

	"github.com/dustin/go-humanize"

	"github.com/metaetcd/metaetcd"
	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/cli"
)

// summary describes a layout in one line.
func summary(l metaetcd.Layout) string {
	names := namesOf(l)
	slices.Sort(names)
	return fmt.Sprintf("members %q, segments %d, placement rules %d", names, l.Sharding.Segments, len(l.Placement))
}

// Plan is the output of --dry-run.
type Plan struct {
	Members []MemberPlan `json:"members"`
}

// MemberPlan is what a move would do to one member.
type MemberPlan struct {
	Name   string `json:"name"`
	Before Amount `json:"before"`
	After  Amount `json:"after"`
	In     Amount `json:"in"`
	Out    Amount `json:"out"`
}

// Amount is a number of keys, and their size together with their values.
type Amount struct {
	Keys  int64 `json:"keys"`
	Bytes int64 `json:"bytes"`
}

func planOf(plan metaetcd.Plan) (p Plan) {
	for _, m := range plan.Members {
		p.Members = append(p.Members, MemberPlan{
			Name:   m.Name,
			Before: Amount(m.Before),
			After:  Amount(m.After),
			In:     Amount(m.In),
			Out:    Amount(m.Out),
		})
	}
	return p
}

func (p Plan) table() cli.Table {
	table := cli.Table{
		Header: []string{"MEMBER", "KEYS BEFORE", "KEYS AFTER", "BYTES BEFORE", "BYTES AFTER", "RECEIVES", "GIVES"},
	}
	size := func(a Amount) string { return humanize.Bytes(uint64(a.Bytes)) }
	for _, m := range p.Members {
		table.Rows = append(table.Rows, []string{m.Name, fmt.Sprint(m.Before.Keys), fmt.Sprint(m.After.Keys), size(m.Before), size(m.After), size(m.In), size(m.Out)})
	}
	return table
}
