package topology

import (
	"bytes"
	"errors"
	"fmt"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"

	"github.com/metaetcd/metaetcd/internal/format"
)

// ErrReplacing means that a version of the topology can get no clock, because a
// replacement has given up some of its members.
var ErrReplacing = errors.New("if no `metaetcd member replace` is running, run it again")

// checkInstallable returns the version that an etcd has, given its topology and
// import records, which may be nil. It fails unless the etcd may have t as the named
// member:
//
//   - An etcd that has replaced the member must have the run that t names. It then
//     needs no topology record, and has the version 0.
//   - Any other must have the member's number. A predecessor has an older one.
//   - A record of t's version must be t, and no replacement may have frozen it.
//
// Only a later version or a malformed record is final. The right etcd may return.
func checkInstallable(t format.TopologyRecord, name string, stored, claim *mvccpb.KeyValue) (version int64, err error) {
	run := t.State().Cuts[name].Run
	claimed := run == "" || claimedBy(claim.GetValue(), run)
	switch {
	case stored == nil && run != "" && claimed:
		return 0, nil
	case stored == nil && claim != nil:
		return 0, fmt.Errorf("it is being replaced: %w", ErrReplacing)
	case stored == nil:
		return 0, fmt.Errorf("%w: a record of the member is missing", format.ErrMalformed)
	}
	has, err := format.ParseTopology(stored.Value)
	if err != nil {
		return 0, err
	}
	t.Member, t.Replacing = has.Member, nil
	switch {
	case has.Version() > t.Version():
		return 0, &LaterVersionError{has}
	case !claimed || has.NumberOf(name) != t.NumberOf(name):
		return 0, fmt.Errorf("%w: the etcd has the number %d instead of %d, and has been replaced",
			ErrLostMember, has.NumberOf(name), t.NumberOf(name))
	case has.Version() < t.Version():
	case len(has.Replacing) > 0:
		return 0, fmt.Errorf("it is frozen until %q are replaced: %w", has.Replacing, ErrReplacing)
	case t.HasChanged() && !bytes.Equal(has.Encode(), t.Encode()):
		return 0, fmt.Errorf("%w: the etcd has another record of version %d", ErrLostMember, t.Version())
	}
	return has.Version(), nil
}

// firstOf returns the first pair that a read has found, or nil.
func firstOf(r *pb.ResponseOp) *mvccpb.KeyValue {
	for _, kv := range r.GetResponseRange().GetKvs() {
		return kv
	}
	return nil
}
