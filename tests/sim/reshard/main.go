// Command reshard is a randomized simulator of the resharding protocol: freeze,
// commit, copy and purge, and the replacement of a member or the coordinator. Each
// rule can be disabled to show why it is needed. See ../README.md.
package main

import (
	"flag"
	"fmt"
	"maps"
	"os"
	"slices"
	"strings"
)

func main() {
	first := flag.Uint64("seed", 1, "first seed")
	n := flag.Uint64("n", 10000, "number of seeds")
	disable := flag.String("f", "", "comma-separated rules to disable (-rules lists them)")
	each := flag.Bool("each", false, "disable each rule in turn, and print the first seed with a violation")
	list := flag.Bool("rules", false, "list the rules that -f can disable")
	losses := flag.Bool("lose", false, "lose members and replace them")
	successions := flag.Bool("succeed", false, "replace the coordinator; with -lose, also roll members back")
	verbose := flag.Bool("v", false, "print every request, and the store's state after it")
	flag.Parse()

	s := Settings{losses: *losses, successions: *successions}
	for name := range strings.FieldsFuncSeq(*disable, func(r rune) bool { return r == ',' }) {
		if rules[name] == nil {
			fmt.Fprintf(os.Stderr, "unknown rule %q; -rules lists the rules\n", name)
			os.Exit(2)
		}
		s.disabled = append(s.disabled, rules[name])
	}
	if *verbose {
		s.trace = os.Stdout
	}

	switch names := slices.Sorted(maps.Keys(rules)); {
	case *list:
		for _, name := range names {
			fmt.Printf("%-14s%s\n", name, rules[name].description)
		}
	case *each:
		for _, name := range names {
			without := Settings{disabled: append(slices.Clip(s.disabled), rules[name]), losses: s.losses, successions: s.successions}
			fmt.Printf("%-14s%v\n", name, search(*first, *n, without))
		}
	default:
		r := search(*first, *n, s)
		fmt.Printf("%v %+v\n", r, r.counts)
		if r.violation != "" {
			os.Exit(1)
		}
	}
}

// Result is the outcome of a search.
type Result struct {
	seed      uint64 // the last one that ran
	violation string
	counts    Counts
}

func (r Result) String() string {
	if r.violation == "" {
		return fmt.Sprintf("no violation up to seed %d", r.seed)
	}
	return fmt.Sprintf("seed %d: %s", r.seed, r.violation)
}

// search runs n seeds, or until one has a violation.
func search(first, n uint64, s Settings) (r Result) {
	for i := uint64(0); i < n && r.violation == ""; i++ {
		h := run(first+i, s)
		r.seed, r.violation = first+i, h.violation
		r.counts.add(h.Counts)
	}
	return r
}
