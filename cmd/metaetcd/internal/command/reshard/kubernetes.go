package reshard

import (
	"context"
	"fmt"
	"slices"

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/metaetcd/metaetcd"
	"github.com/metaetcd/metaetcd/internal/keyspace"
)

// checkLeases refuses a new move that would spread the leases of a Kubernetes control
// plane; see keyspace.LeasesPrefix.
func (s *session) checkLeases(ctx context.Context, to metaetcd.Layout) error {
	if s.before.Move != nil || s.spreadsLeases(current(s.before)) || !s.spreadsLeases(to) {
		return nil
	}
	reading, cancel := context.WithTimeout(ctx, s.clusters.Timeout())
	defer cancel()
	prefix := keyspace.LeasesPrefix(keyspace.KubernetesRoot)
	leases, err := s.meta.Get(reading, prefix, clientv3.WithPrefix(), clientv3.WithCountOnly())
	if err != nil || leases.Count == 0 {
		return s.clusters.TimedOut(ctx, "counting Kubernetes' leases", err)
	}
	return fmt.Errorf("the move would spread the keys of %s, so that the outage of one member can get healthy Kubernetes nodes "+
		"marked Unknown: add `placement: [%s]` to the rules of a file, and run `metaetcd reshard --to FILE`",
		prefix, keyspace.KubernetesRulesYAML(keyspace.KubernetesRoot, to.Members[0].Name))
}

func (s *session) spreadsLeases(l metaetcd.Layout) bool {
	var rules []keyspace.Rule
	for _, r := range l.Placement {
		rules = append(rules, keyspace.Rule(r))
	}
	policy := keyspace.Policy{Segments: l.Sharding.Segments, Separator: l.Sharding.Separator}
	return keyspace.SpreadsLeases(keyspace.KubernetesRoot, namesOf(l), s.before.Sharding.Slots, policy, rules)
}

// keepsDefault reports whether a file stands for the default placement, and the meta
// cluster has that. A process with such a file would have created it.
func (s *session) keepsDefault(file metaetcd.Config) bool {
	isUnset := len(file.Placement) == 0 && file.Sharding.Segments == 0 && file.Sharding.Separator == 0
	return isUnset && slices.EqualFunc(s.before.Placement, file.DefaultPlacement, func(a, b metaetcd.Rule) bool {
		return keyspace.Rule(a).Equal(keyspace.Rule(b))
	})
}
