package request

import (
	"fmt"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/metaetcd/metaetcd/internal/format"
)

// PutAuth returns the operations that store users and roles.
func PutAuth(a format.Auth) []*pb.RequestOp {
	return []*pb.RequestOp{
		Put(&pb.PutRequest{Key: []byte(format.KeyAuth), Value: a.Encode()}),
		Put(&pb.PutRequest{Key: []byte(format.KeyAuthState), Value: a.State}),
	}
}

// RaiseAuth returns a nested transaction that stores users and roles, unless the
// member has that generation or a later one. Its compare holds in that case.
func RaiseAuth(a format.Auth) *pb.RequestOp {
	// The puts are in Failure, because a compare fails for an absent record.
	return Txn(&pb.TxnRequest{
		Compare: []*pb.Compare{ValueAbove([]byte(format.KeyAuth), format.Number(a.Generation))},
		Failure: PutAuth(a),
	})
}

// ReadAuth returns the operations that read the version of the users and roles
// and, if asked, their state.
func ReadAuth(state bool) []*pb.RequestOp {
	ops := []*pb.RequestOp{Range(&pb.RangeRequest{Key: []byte(format.KeyAuth)})}
	if state {
		ops = append(ops, Range(&pb.RangeRequest{Key: []byte(format.KeyAuthState)}))
	}
	return ops
}

// ParseAuth decodes the responses to ReadAuth. It fails if they have one record
// without the other, which must not be taken for a meta cluster without users.
func ParseAuth(responses []*pb.ResponseOp) (a format.Auth, err error) {
	versions := responses[0].GetResponseRange().GetKvs()
	if len(responses) > 1 {
		states := responses[1].GetResponseRange().GetKvs()
		if len(states) != len(versions) {
			return a, fmt.Errorf("%w: only one of %q and %q exists",
				format.ErrMalformed, format.KeyAuth, format.KeyAuthState)
		}
		for _, kv := range states {
			a.State = kv.Value
		}
	}
	for _, kv := range versions {
		a.AuthVersion, err = format.ParseAuthVersion(kv.Value)
	}
	return a, err
}
