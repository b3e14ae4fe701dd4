package main

// Rule is a rule of the protocol that a run can disable, to show why it is
// needed. It is declared next to the code that implements it.
type Rule struct {
	name, description string
}

// rules holds all rules, by name.
var rules = map[string]*Rule{}

func newRule(name, description string) *Rule {
	if rules[name] != nil {
		panic("duplicate rule " + name)
	}
	rules[name] = &Rule{name, description}
	return rules[name]
}
