package survey

import (
	"cmp"
	"context"
	"errors"
	"fmt"

	"github.com/metaetcd/metaetcd"
	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/connect"
	"github.com/metaetcd/metaetcd/internal/cluster/topology"
	"github.com/metaetcd/metaetcd/internal/format"
)

// maxVersions is how many versions AtOneVersion tries. A move makes three.
const maxVersions = 10

// AtOneVersion calls read with the current topology and the members of InUse, and
// returns its error. If the topology has changed by then, keys may have changed
// owners or members may have gone, so it calls read again with the new one. It
// also does so if read returns a *topology.LaterVersionError.
//
// If the layout has never changed, the members are the configured ones.
func AtOneVersion(
	ctx context.Context, clusters *connect.Clusters, read func(format.TopologyRecord, []metaetcd.Member) error,
) error {
	recorded, err := Topology(ctx, clusters)
	if err != nil {
		return err
	}
	for range maxVersions {
		members := clusters.Members
		if recorded.HasChanged() {
			if members, err = clusters.MembersOf(ctx, recorded, InUse(recorded)); err != nil {
				return err
			}
		}
		failed := read(recorded, members)
		now, err := Topology(ctx, clusters)
		if err != nil {
			return cmp.Or(failed, err)
		}
		if later, ok := errors.AsType[*topology.LaterVersionError](failed); ok && later.Record.Version() > now.Version() {
			now = later.Record
		}
		if now.Version() <= recorded.Version() {
			return failed
		}
		recorded = now
	}
	return fmt.Errorf("the topology changed %d times while the members were read: run the command again when the moves are done", maxVersions)
}
