package kube

import (
	"cmp"
	"context"
	"fmt"
	"slices"

	"github.com/metaetcd/metaetcd"
	"github.com/metaetcd/metaetcd/internal/keyspace"
)

// defaultPlacement returns the rules for a new meta cluster of the named members. Every
// API server chooses the same member, whatever the order in its configuration.
func defaultPlacement(root string, members []string) (rules []metaetcd.Rule) {
	if len(members) == 0 {
		return nil // the library reports that
	}
	for _, r := range keyspace.KubernetesRules(root, slices.Min(members)) {
		rules = append(rules, metaetcd.Rule(r))
	}
	return rules
}

// checkLeases fails if the Lease objects are spread; see keyspace.LeasesPrefix. file is
// the path of the configuration file, if there is one.
func checkLeases(ctx context.Context, meta *metaetcd.Client, root, file string) error {
	t, err := meta.Topology(ctx)
	if err != nil {
		return err
	}
	var members []string
	for _, m := range t.Members {
		if m.State == metaetcd.MemberActive || m.State == metaetcd.MemberLeaving {
			members = append(members, m.Name)
		}
	}
	var rules []keyspace.Rule
	for _, r := range t.Placement {
		rules = append(rules, keyspace.Rule(r))
	}
	policy := keyspace.Policy{Segments: t.Sharding.Segments, Separator: t.Sharding.Separator}
	if !keyspace.SpreadsLeases(root, members, t.Sharding.Slots, policy, rules) {
		return nil
	}
	file = cmp.Or(file, "metaetcd.yaml")
	return fmt.Errorf("metaetcd: the keys of %s are spread over several members, so the outage of one can get healthy nodes marked Unknown: "+
		"copy %s to next.yaml, add `placement: [%s]` to any rules in force, and run `metaetcd reshard --config=%[2]s --to=next.yaml`",
		keyspace.LeasesPrefix(root), file, keyspace.KubernetesRulesYAML(root, members[0]))
}
