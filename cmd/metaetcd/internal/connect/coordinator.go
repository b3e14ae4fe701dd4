package connect

import (
	"context"
	"slices"

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/metaetcd/metaetcd/internal/configfile"
	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// DialCoordinator creates a client for a new coordinator, with the credentials of
// the configured one. Close closes it.
func (c *Clusters) DialCoordinator(ctx context.Context, endpoints []string) (*clientv3.Client, error) {
	return c.DialCluster(ctx, configfile.Cluster{Endpoints: endpoints}, c.file.Coordinator.Credentials)
}

// FollowCoordinator sets c.Coordinator to the endpoints that t records, if the
// configured coordinator has been replaced. If it cannot, later checks report that.
func (c *Clusters) FollowCoordinator(ctx context.Context, t format.TopologyRecord) {
	recorded := t.CoordinatorEndpoints()
	if recorded == nil || slices.Equal(recorded, c.Coordinator.Endpoints()) {
		return
	}
	asking, cancel := context.WithTimeout(ctx, grace)
	defer cancel()
	if id, err := c.ClusterID(asking, c.Coordinator); err == nil && id == t.CoordinatorID {
		return
	}
	if client, err := c.DialCoordinator(ctx, recorded); err == nil {
		c.Coordinator = client
	}
}

// followAgreedCoordinator is FollowCoordinator for a configuration that may list
// members of other meta clusters. It does nothing if it finds more than one.
func (c *Clusters) followAgreedCoordinator(ctx context.Context) {
	asking, cancel := context.WithTimeout(ctx, grace)
	defer cancel()
	records := make([]format.TopologyRecord, len(c.listed))
	_ = syncutil.FanOutAll(len(records), func(i int) (err error) {
		records[i], err = topologyOf(asking, c.listed[i])
		return err
	})
	var newest format.TopologyRecord
	for _, t := range records {
		switch {
		case t.ClusterID == 0:
		case newest.ClusterID != 0 && t.ClusterID != newest.ClusterID:
			return
		case t.Version() >= newest.Version():
			newest = t
		}
	}
	c.FollowCoordinator(ctx, newest)
}
