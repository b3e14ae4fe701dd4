package wire

import (
	"strings"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
)

// defaultQuota is etcd's quota without --quota-backend-bytes.
const defaultQuota = 2 << 30

// Quota returns the quota of the server that has sent a status. It is negative if
// the server has none, and 0 if it does not report it, as before etcd 3.6.
func Quota(st *pb.StatusResponse) int64 {
	// Up to 3.6.5, a server reports the value of its flag, which is 0 by default.
	if st.GetDbSizeQuota() == 0 && strings.HasPrefix(st.GetVersion(), "3.6.") {
		return defaultQuota
	}
	return st.GetDbSizeQuota()
}
