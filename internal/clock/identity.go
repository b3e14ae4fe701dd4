package clock

import (
	"bytes"
	"errors"
	"fmt"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"

	"github.com/metaetcd/metaetcd/internal/etcd/wire"
)

// Identity is the wire.Identity that checks whether a server belongs to the coordinator.
// The coordinator may have lost its data, so any etcd with the recorded cluster ID passes,
// unless another meta cluster or another program uses it.
type Identity struct {
	ClusterID     uint64 // the meta cluster's id
	CoordinatorID uint64 // the coordinator's etcd cluster id
}

// Probe implements wire.Identity. It reads the first keys of the server, which on a
// coordinator include the clock's records.
func (Identity) Probe() *pb.RangeRequest {
	return &pb.RangeRequest{Key: []byte{0}, RangeEnd: []byte{0}, Limit: 2 * digits}
}

// Check implements wire.Identity.
func (id Identity) Check(resp *pb.RangeResponse) *wire.RefusedError {
	if got := resp.Header.GetClusterId(); got != id.CoordinatorID {
		return &wire.RefusedError{
			Cause: &WrongCoordinatorError{Want: id.CoordinatorID, Got: got},
			Finding: fmt.Sprintf("is the etcd cluster %x, and the recorded coordinator is %x (%s)",
				got, id.CoordinatorID, ReplaceHint),
		}
	}
	var own []*mvccpb.KeyValue
	var foreign []byte
	for _, kv := range resp.Kvs {
		switch {
		case bytes.HasPrefix(kv.Key, []byte(clockPrefix)):
			own = append(own, kv)
		case foreign == nil && !bytes.HasPrefix(kv.Key, []byte(Prefix)):
			foreign = kv.Key
		}
	}
	// Malformed records are no reason to refuse the server. The Clock reports them when it
	// reads them.
	if found, err := parseRecords(own); err == nil && found.check(id.ClusterID) != nil {
		return &wire.RefusedError{
			Cause:   found.check(id.ClusterID),
			Finding: fmt.Sprintf("is the coordinator of another meta cluster, %x", found.cluster()),
		}
	}
	if len(own) == 0 && foreign != nil {
		return &wire.RefusedError{
			Cause:   &ForeignCoordinatorError{Key: foreign},
			Finding: "has no clock, and holds keys that are not the coordinator's",
		}
	}
	return nil
}

// coordinatorError wraps the error of a request so that it names the coordinator. If the server at
// the endpoint has failed the Identity check, the result has no gRPC code that a client would
// retry.
func coordinatorError(err error) error {
	if refused, ok := errors.AsType[*wire.RefusedError](err); ok {
		return fmt.Errorf("%w, at %s", refused.Cause, refused.Endpoint)
	}
	return wire.WithMember("", err)
}
