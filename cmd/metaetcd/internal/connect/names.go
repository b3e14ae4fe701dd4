package connect

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/metaetcd/metaetcd"
	"github.com/metaetcd/metaetcd/internal/format"
)

// DefaultName returns the name of a new member that the user has not named.
// Positions count from 1.
func DefaultName(position int) string { return fmt.Sprint("member-", position) }

// readNames names the members of --members after their topology records. It
// does not wait for the last member, which can only have the remaining name.
func (c *Clusters) readNames(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, c.timeout)
	defer cancel()
	type result struct {
		index    int
		topology format.TopologyRecord
		err      error
	}
	results := make(chan result, len(c.Members))
	for i, m := range c.Members {
		go func() {
			t, err := topologyOf(ctx, metaetcd.Member{Name: "at " + strings.Join(m.Client.Endpoints(), ","), Client: m.Client})
			results <- result{i, t, err}
		}()
	}
	var recorded []string
	for waiting := len(c.Members); waiting > 1 || waiting == 1 && len(recorded) != len(c.Members); waiting-- {
		switch r := <-results; {
		case errors.Is(r.err, ErrNoMetaCluster):
		case r.err != nil:
			return fmt.Errorf("--members: cannot read the members' names, which --member NAME=URL would give: %w", r.err)
		default:
			c.Members[r.index].Name, recorded = r.topology.Member, nil
			for _, m := range r.topology.Members {
				recorded = append(recorded, m.Name)
			}
		}
	}
	nameTheRest(c.Members, recorded)
	return nil
}

// nameTheRest gives each member without a name one that is still free: a
// recorded one if there is any, and preferably that of its position. A wrong
// choice is safe, because metaetcd.New checks every member before using it.
func nameTheRest(members []metaetcd.Member, recorded []string) {
	free := func(name string) bool {
		return !slices.ContainsFunc(members, func(m metaetcd.Member) bool { return m.Name == name })
	}
	for i := range members {
		if name := DefaultName(i + 1); members[i].Name == "" && slices.Contains(recorded, name) && free(name) {
			members[i].Name = name
		}
	}
	candidates := slices.Clone(recorded)
	for i := range members {
		candidates = append(candidates, DefaultName(i+1))
	}
	for i := range members {
		if members[i].Name == "" {
			members[i].Name = candidates[slices.IndexFunc(candidates, free)]
		}
	}
}
