package check

import (
	"context"
	"slices"

	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/survey"
	"github.com/metaetcd/metaetcd/internal/cluster/damage"
)

// withDamage puts the members' damage before the other findings. If a member is empty
// or was rolled back, its other findings would only be consequences of that, and are
// dropped.
func (c *checker) withDamage(ctx context.Context, others []Finding) (found []Finding, err error) {
	damaged, err := survey.Damaged(ctx, c.Coordinator, c.Members, c.Topology, c.Timeout)
	for _, d := range damaged {
		switch {
		case d.Kind == damage.Empty, d.Kind == damage.GoneBack:
			others = slices.DeleteFunc(others, func(f Finding) bool { return f.Cluster == d.Member })
		case d.Revision == 0: // The other findings name that key or record, and any further ones.
			continue
		}
		found = append(found, Finding{d.Member, "is damaged: " + d.Cause(), d.Remedy()})
	}
	return append(found, others...), err
}
