package member

import (
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/metaetcd/metaetcd/internal/etcd/wire"
)

// SpaceLevel says how much of its reserve a member has used, and so which puts it
// still takes. The metric exports these numbers as they are.
type SpaceLevel int

// Each level refuses what the lower ones do. None refuses deletes, or metaetcd's own
// records.
const (
	// SpaceAvailable means that the reserve is untouched.
	SpaceAvailable SpaceLevel = iota
	// SpaceForUpdates refuses puts that add data. Kubernetes updates objects in order
	// to delete them, so the first half of the reserve is for updates.
	SpaceForUpdates
	// SpaceForSmallUpdates begins at half of the reserve. It refuses leases, and
	// updates that neither are small nor shorten the value.
	SpaceForSmallUpdates
	// SpaceForDeletes begins at three quarters. Without it, a busy counter would use up
	// the rest.
	SpaceForDeletes
)

// ReservedBytes returns the size of a reserve in percent of a quota.
func ReservedBytes(quota int64, percent int) int64 { return quota / 100 * int64(percent) }

// SpaceLevelOf returns the level of the server that has sent a status, for a reserve
// in percent of its quota. It goes by the space in use, which a compaction lowers,
// and not by the size of the file.
func SpaceLevelOf(st *pb.StatusResponse, percent int) SpaceLevel {
	quota := wire.Quota(st)
	reserve := ReservedBytes(quota, percent)
	free := quota - st.GetDbSizeInUse()
	switch {
	case reserve <= 0 || free >= reserve:
		return SpaceAvailable
	case free >= reserve/2:
		return SpaceForUpdates
	case free >= reserve/4:
		return SpaceForSmallUpdates
	}
	return SpaceForDeletes
}
