package wire

import (
	"strings"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc/status"
)

// defaultQuota is etcd's quota without --quota-backend-bytes.
const defaultQuota = 2 << 30

// Quota returns the backend quota, in bytes, of the server that has sent st. The result is negative
// if the server has no quota, and 0 if the server does not report it, as before etcd 3.6.
func Quota(st *pb.StatusResponse) int64 {
	// Up to 3.6.5, a server reports the value of its flag, which is 0 by default.
	if st.GetDbSizeQuota() == 0 && strings.HasPrefix(st.GetVersion(), "3.6.") {
		return defaultQuota
	}
	return st.GetDbSizeQuota()
}

// ErrInReserve is returned when a member has no free space left but its space reserve, the share of
// its quota that metaetcd keeps free. Clients see the same status as for etcd's ErrGRPCNoSpace.
// When an [Error] wraps it, the text also tells the operator what to do.
var ErrInReserve error = inReserveError{}

type inReserveError struct{}

func (inReserveError) Error() string { return rpctypes.ErrGRPCNoSpace.Error() }
func (inReserveError) Unwrap() error { return rpctypes.ErrGRPCNoSpace }

// GRPCStatus implements the interface that package status looks for.
func (inReserveError) GRPCStatus() *status.Status { return status.Convert(rpctypes.ErrGRPCNoSpace) }
