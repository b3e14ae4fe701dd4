package survey

import (
	"context"
	"errors"
	"slices"

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/metaetcd/metaetcd"
	"github.com/metaetcd/metaetcd/internal/cluster/damage"
	"github.com/metaetcd/metaetcd/internal/cluster/wire"
	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// Damaged judges those of the members that are in t's layout, and returns the damage
// of each that has any. It passes over a client that leads to another member, which
// Identify reports. After an error, the result has what could be judged.
func Damaged(
	ctx context.Context, coordinator *clientv3.Client, members []metaetcd.Member, t format.TopologyRecord,
) ([]*damage.Error, error) {
	found := make([]*damage.Error, len(members))
	err := syncutil.FanOutAll(len(members), func(i int) (err error) {
		if m := members[i]; t.Layout().Number(m.Name) != 0 {
			found[i], err = damage.Judge(ctx, coordinator, m.Client, t, m.Name)
		}
		if errors.As(err, new(*wire.RefusedError)) {
			return nil
		}
		return err
	})
	return slices.DeleteFunc(found, func(d *damage.Error) bool { return d == nil }), err
}
