package request

import (
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/metaetcd/metaetcd/internal/format"
)

// EpochBelow holds while a member's epoch is below the given one.
func EpochBelow(epoch int64) *pb.Compare {
	return ValueBelow([]byte(format.KeyFence), format.EpochPrefix(epoch))
}

// InEpoch returns compares that hold while a member is in the given epoch.
func InEpoch(epoch int64) []*pb.Compare {
	return []*pb.Compare{ValueAbove([]byte(format.KeyFence), format.EpochPrefix(epoch)), EpochBelow(epoch + 1)}
}

// Unfrozen holds on a member unless the layout may have changed since the clock
// had the given epoch.
func Unfrozen(epoch int64) *pb.Compare { return EpochBelow(format.FreezeEpoch(epoch)) }
