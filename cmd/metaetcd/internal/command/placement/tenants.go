package placement

import (
	"cmp"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"strings"

	"github.com/dustin/go-humanize"

	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/cli"
	"github.com/metaetcd/metaetcd/internal/format"
)

// Tenants is the output of `metaetcd placement --tenants`.
type Tenants struct {
	Tenants []Tenant `json:"tenants"` // by bytes written, then by size
	// Incomplete is set if a member could not be read.
	Incomplete bool `json:"incomplete,omitempty"`
	Window
}

// Tenant is a prefix with its keys and writes on all members.
type Tenant struct {
	Prefix
	// Written is the bytes of keys and values that are written per second.
	Written float64  `json:"written_bytes_per_second,omitempty"`
	Members []string `json:"members"` // those that have its keys or writes
}

// share is a member's part of a tenant.
type share struct {
	held    Size
	written Size // a key counts each time that it is written
}

// shares has a member's part of every prefix. The largest of each member would
// not do: a tenant that is spread thinly may be the largest of all.
type shares map[format.QuotedKey]*share

func (s shares) of(prefix []byte) *share {
	if s[format.QuotedKey(prefix)] == nil {
		s[format.QuotedKey(prefix)] = &share{}
	}
	return s[format.QuotedKey(prefix)]
}

// sumTenants returns the top tenants. The error names the members that are
// missing from the sums.
func sumTenants(window Window, top int, tallies []tally) (*Tenants, error) {
	sums := map[format.QuotedKey]Tenant{}
	var unread []error
	for _, t := range tallies {
		if t.err != nil {
			unread = append(unread, t.unavailable())
			continue
		}
		for prefix, s := range t.tenants {
			sum := sums[prefix]
			sum.add(s.held)
			sum.Writes += window.rate(s.written.Keys).Writes
			sum.Written += window.rate(s.written.Bytes).Writes
			sum.Members = append(sum.Members, t.name)
			sums[prefix] = sum
		}
	}
	all := make([]Tenant, 0, len(sums))
	for prefix, sum := range sums {
		sum.Prefix.Prefix = prefix
		all = append(all, sum)
	}
	slices.SortFunc(all, func(a, b Tenant) int {
		return cmp.Or(cmp.Compare(b.Written, a.Written), largerFirst(a.Prefix, b.Prefix))
	})
	return &Tenants{Tenants: all[:min(len(all), top)], Incomplete: len(unread) > 0, Window: window}, errors.Join(unread...)
}

func (r *Tenants) table() cli.Table {
	table := cli.Table{Header: r.header("PREFIX", "MEMBERS", "KEYS", "BYTES")}
	if r.Seconds > 0 {
		table.Header = append(table.Header, "WRITTEN")
	}
	for _, t := range r.Tenants {
		figures := r.row(t.cells(), t.Rate)
		if r.Seconds > 0 {
			figures = append(figures, fmt.Sprint(humanize.Bytes(uint64(t.Written)), "/s"))
		}
		if r.Incomplete {
			figures = atLeast(figures)
		}
		table.Rows = append(table.Rows, append([]string{strconv.Quote(string(t.Prefix.Prefix)), strings.Join(t.Members, " ")}, figures...))
	}
	return table
}
