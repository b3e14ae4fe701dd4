package dev

import (
	"net/url"
	"regexp"
	"slices"

	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/cli"
	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/connect"
	"github.com/metaetcd/metaetcd/internal/cluster/configfile"
)

// memberNames returns the members that the file lists. If it lists none, it
// returns those that its rules name, and adds more until there are count. exact
// means that the user has asked for that count.
func memberNames(file *configfile.File, count int, exact bool) ([]string, error) {
	names := file.Names()
	if len(names) == 0 {
		for _, rule := range file.Placement {
			names = append(names, rule.Members...)
		}
		slices.Sort(names)
		names = slices.Compact(names)
		for i := 1; len(names) < count; i++ {
			if name := connect.DefaultName(i); !slices.Contains(names, name) {
				names = append(names, name)
			}
		}
	}
	if exact && len(names) != count {
		return nil, cli.Usagef("--members is %d, but the configuration file names %d members", count, len(names))
	}
	return names, nil
}

var defaultName = regexp.MustCompile(`^member-\d+$`)

// serverName returns the name of a member's etcd and of its directory. Whatever
// the member is called, it is safe as both, and differs from all others.
func serverName(member string) string {
	if defaultName.MatchString(member) {
		return member
	}
	return "named-" + url.QueryEscape(member)
}
