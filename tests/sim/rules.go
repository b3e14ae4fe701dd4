package main

import (
	"cmp"
	"fmt"
	"slices"
)

// Rule is a rule of the protocol that a run can disable, to show why it is
// needed. It is declared next to the code that implements it, and that code
// asks World.enabled.
type Rule struct {
	flag        string // its name on the command line
	description string
	n           int // its bit in a RuleSet
}

// rules holds all rules, by flag.
var rules = map[string]*Rule{}

func newRule(flag, description string) *Rule {
	if len(rules) == 64*len(RuleSet{}) || rules[flag] != nil {
		panic("rule " + flag + ": duplicate flag, or RuleSet is too small")
	}
	r := &Rule{flag: flag, description: description, n: len(rules)}
	rules[flag] = r
	return r
}

// RuleSet is the bit set of the disabled rules.
type RuleSet [3]uint64

// enabled reports whether a rule applies in this run.
func (s *RuleSet) enabled(r *Rule) bool { return s[r.n/64]>>(r.n%64)&1 == 0 }

func (s *RuleSet) disable(r *Rule) { s[r.n/64] |= 1 << (r.n % 64) }

// parseRules returns the set of the rules that the flags name.
func parseRules(flags ...string) (s RuleSet, err error) {
	for _, f := range flags {
		r := rules[f]
		if r == nil {
			return s, fmt.Errorf("unknown rule %q; -rules lists the rules", f)
		}
		s.disable(r)
	}
	return s, nil
}

// listRules prints each rule's flag and description.
func listRules() {
	all := allRules()
	slices.SortFunc(all, func(a, b *Rule) int { return cmp.Compare(a.flag, b.flag) })
	for _, r := range all {
		fmt.Printf("%-14s%s\n", r.flag, r.description)
	}
}
