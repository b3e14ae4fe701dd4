package configfile

import (
	"cmp"
	"errors"
	"fmt"
	"slices"
	"sort"
	"strings"

	"go.yaml.in/yaml/v3"

	"github.com/metaetcd/metaetcd/internal/cluster/topology"
	"github.com/metaetcd/metaetcd/internal/keyspace"
	"github.com/metaetcd/metaetcd/internal/settings"
)

// Rule is a placement rule and its place in the file.
type Rule struct {
	keyspace.Rule
	Position
}

// parseRule requires a value for every key, because a rule that loses its
// prefix or its members is still valid, and only a move can correct it.
func (f *File) parseRule(e entry) error {
	r := Rule{Position: at(e.key)}
	err := e.decode(fields{
		"prefix": textTo(&r.Prefix), "start": textTo(&r.Start), "end": textTo(&r.End),
		"members": func(e entry) error {
			texts, err := e.texts()
			r.Members = SplitList(texts...)
			return err
		},
		"segments": func(e entry) error {
			text, err := e.text()
			if err != nil {
				return err
			}
			if r.Segments, err = settings.ParseCount(text); err != nil {
				return e.errorf("%w", err)
			}
			return nil
		},
	})
	f.Placement = append(f.Placement, r)
	return err
}

// CheckPlacement checks the rules for a meta cluster of the named members. The
// error names the first rule that is invalid or conflicts with an earlier one.
func (f *File) CheckPlacement(members []string) error {
	cfg, err := f.Settings()
	if err != nil {
		return err
	}
	ring, err := keyspace.NewRing(members, cmp.Or(cfg.Placement.Slots, topology.DefaultSlots), keyspace.Policy{})
	if err != nil {
		return withoutPrefix(err)
	}
	rules := cfg.Placement.Rules
	checkUpTo := func(i int) error {
		_, err := ring.WithRules(rules[:i+1], cfg.Placement.Policy.Separator)
		return err
	}
	if i := sort.Search(len(rules), func(i int) bool { return checkUpTo(i) != nil }); i < len(rules) {
		return f.named(f.Placement[i].Errorf("%w", withoutPrefix(checkUpTo(i))))
	}
	return nil
}

func withoutPrefix(err error) error { return errors.New(strings.TrimPrefix(err.Error(), "metaetcd: ")) }

// parseShards reads the file of etcd-sharding-proxy: a list of adjacent ranges,
// each with an address. Each address becomes a member, and each range a rule.
// Like the proxy, it ignores the first start and the last end.
func (f *File) parseShards(e entry) error {
	err := each(func(e entry) error {
		r := Rule{Position: at(e.key)}
		var address []string
		err := e.decode(fields{
			"start":      boundTo(&r.Start),
			"startBytes": boundTo(&r.Start),
			"end":        boundTo(&r.End),
			"endBytes":   boundTo(&r.End),
			"address":    endpointsTo(&address),
		})
		if err != nil {
			return err
		}
		if len(address) == 0 {
			return e.errorf("the shard has no address")
		}
		if n := len(f.Placement); n == 0 {
			r.Start = ""
		} else if r.Start == "" || r.Start != f.Placement[n-1].End {
			return e.errorf("the start of shard %d is not the end of the shard before it", n)
		}
		i := slices.IndexFunc(f.Members, func(m Member) bool { return slices.Equal(m.Endpoints, address) })
		if i < 0 {
			i = len(f.Members)
			f.Members = append(f.Members, Member{fmt.Sprint("shard-", len(f.Placement)), Cluster{Endpoints: address}})
		}
		r.Members = []string{f.Members[i].Name}
		f.Placement = append(f.Placement, r)
		return nil
	})(e)
	if n := len(f.Placement); n > 0 {
		f.Placement[n-1].End = ""
	}
	return err
}

// boundTo returns a decoder for a bound of a shard: text, or a list of bytes.
// An empty value leaves room for the other form.
func boundTo(to *string) func(entry) error {
	return optional(func(e entry) (err error) {
		var bound string
		if e.value.Kind == yaml.SequenceNode {
			var list []byte
			if e.value.Decode(&list) != nil {
				return e.errorf("want text, or a list of numbers from 0 to 255")
			}
			bound = string(list)
		} else if bound, err = e.text(); err != nil {
			return err
		}
		if bound != "" && *to != "" {
			return e.errorf("the shard has this bound twice, as text and as bytes")
		}
		*to = cmp.Or(bound, *to)
		return nil
	})
}
