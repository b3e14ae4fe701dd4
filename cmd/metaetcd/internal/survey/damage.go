package survey

import (
	"context"
	"slices"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/metaetcd/metaetcd"
	"github.com/metaetcd/metaetcd/internal/cluster/damage"
	"github.com/metaetcd/metaetcd/internal/etcd/wire"
	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// Damaged judges the given members that are in t's layout, and returns the damage of
// each that has any. It passes over a client that leads to another member, which
// Identify reports. After an error, the result has what could be judged. If the
// coordinator is nil, the members' copies of the witnesses must do. timeout limits
// only the wait for the witnesses, because a member may have a long history to read.
func Damaged(
	ctx context.Context, coordinator *clientv3.Client, members []metaetcd.Member, t format.TopologyRecord, timeout time.Duration,
) ([]*damage.Error, error) {
	found := make([]*damage.Error, len(members))
	keepers := map[string]pb.KVClient{}
	for _, m := range members {
		keepers[m.Name] = wire.KV(m.Client)
	}
	var witnesses pb.KVClient
	if coordinator != nil {
		witnesses = wire.KV(coordinator)
	}
	gathering, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	seen, err := damage.Gather(gathering, t, witnesses, keepers)
	if err != nil {
		return nil, err
	}
	err = syncutil.FanOutAll(len(members), func(i int) (err error) {
		if m := members[i]; t.Layout().Number(m.Name) != 0 {
			found[i], err = seen.Judge(ctx, m.Client, t, m.Name)
		}
		if wire.IsRefused(err) {
			return nil
		}
		return err
	})
	return slices.DeleteFunc(found, func(d *damage.Error) bool { return d == nil }), err
}
