package connect

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/metaetcd/metaetcd"
	"github.com/metaetcd/metaetcd/internal/cluster/directory"
	"github.com/metaetcd/metaetcd/internal/format"
)

// DefaultName returns the name of a new member that the user has not named.
// Positions count from 1.
func DefaultName(position int) string { return fmt.Sprint("member-", position) }

// readNames names the members of --members after their topology records. It
// does not wait for the last member, which can only have the remaining name.
// Once the layout has changed, it drops those that do not tell their names soon.
func (c *Clusters) readNames(parent context.Context, members []metaetcd.Member) ([]metaetcd.Member, error) {
	ctx, cancel := context.WithTimeout(parent, c.timeout)
	defer cancel()
	type result struct {
		index    int
		topology format.TopologyRecord
		err      error
	}
	results, copied := make(chan result, len(members)), make(chan format.TopologyRecord, 1)
	for i, m := range members {
		conn := c.Directory().Of("at "+strings.Join(m.Client.Endpoints(), ","), m.Client)
		go func() {
			t, err := conn.Topology(ctx)
			results <- result{i, t, err}
		}()
	}
	go func(d *directory.Directory) {
		if t, err := d.LateCopy(ctx); err == nil {
			copied <- t
		}
	}(c.Directory())
	var recorded format.TopologyRecord
	var enough <-chan time.Time
	lastIsKnown := func() bool { return len(recorded.Members) == len(members) && !recorded.HasChanged() }
	for waiting := len(members); waiting > 1 || waiting == 1 && !lastIsKnown(); waiting-- {
		select {
		case r := <-results:
			if r.err == nil {
				members[r.index].Name, recorded = r.topology.Member, r.topology
			} else if !errors.Is(r.err, ErrNoMetaCluster) && !recorded.HasChanged() {
				return nil, fmt.Errorf("--members: cannot read the members' names, which --member NAME=URL would give: %w", r.err)
			}
			if recorded.HasChanged() && enough == nil {
				enough = time.After(directory.Grace)
			}
		case t := <-copied:
			return c.keepNamed(parent, members, t)
		case <-enough:
			return c.keepNamed(parent, members, recorded)
		}
	}
	if recorded.HasChanged() {
		return c.keepNamed(parent, members, recorded)
	}
	nameTheRest(members, recorded.Layout().Names())
	return members, nil
}

// keepNamed drops the members without a name. Those that are still needed have
// their endpoints in t. If no member is left, it uses t's.
func (c *Clusters) keepNamed(ctx context.Context, members []metaetcd.Member, t format.TopologyRecord) ([]metaetcd.Member, error) {
	if members = slices.DeleteFunc(members, func(m metaetcd.Member) bool { return m.Name == "" }); len(members) > 0 {
		return members, nil
	}
	return c.MembersOf(ctx, t, t.Layout().Names())
}

// nameTheRest gives each unnamed member a name that is still free. It prefers
// recorded names, and among them the default name for the member's position. A wrong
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
