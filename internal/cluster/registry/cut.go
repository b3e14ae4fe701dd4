package registry

import (
	"context"
	"errors"
	"fmt"
	"strings"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
)

// ErrStoppedByCut means that a cut would stop processes that are running.
var ErrStoppedByCut = errors.New("metaetcd: processes of an earlier release cannot read topology format 6, " +
	"and would stop for good")

// StoppedByCut describes the registered processes that cannot follow a cut. Unless
// force is set, it also returns ErrStoppedByCut if there are any.
func StoppedByCut(ctx context.Context, coordinator pb.KVClient, force bool) (stopped []string, err error) {
	all, err := List(ctx, coordinator)
	for _, p := range all {
		if !p.FollowsCuts {
			stopped = append(stopped, fmt.Sprintf("%s (release %q)", p, p.Release))
		}
	}
	if len(stopped) > 0 && !force {
		err = fmt.Errorf("%w: %s; upgrade them first, or add --force", ErrStoppedByCut, strings.Join(stopped, ", "))
	}
	return stopped, err
}
