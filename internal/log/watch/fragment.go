package watch

import (
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"
)

// eventsField is the protobuf field number of WatchResponse.events.
const eventsField protowire.Number = 11

// sendFragments sends a response in fragments whose encoded size is below
// maxBytes. As in etcd, a single event is never split, and all fragments but
// the last have Fragment set.
func sendFragments(r *pb.WatchResponse, maxBytes int, send func(*pb.WatchResponse) error) error {
	if len(r.Events) < 2 || proto.Size(r) < maxBytes {
		return send(r)
	}
	base := proto.Size(fragmentOf(r, nil))
	for from := 0; from < len(r.Events); {
		to := from
		n := base
		for ; to < len(r.Events); to++ {
			n += protowire.SizeTag(eventsField) + protowire.SizeBytes(proto.Size(r.Events[to]))
			if to > from && n >= maxBytes {
				break
			}
		}
		// Limit the slice's capacity, because the client appends the events of later fragments to
		// the first fragment's.
		f := fragmentOf(r, r.Events[from:to:to])
		f.Fragment = to < len(r.Events)
		if err := send(f); err != nil {
			return err
		}
		from = to
	}
	return nil
}

// fragmentOf returns a fragment of r with the given events. It shares the
// header, which is never modified.
func fragmentOf(r *pb.WatchResponse, evs []*mvccpb.Event) *pb.WatchResponse {
	return &pb.WatchResponse{Header: r.Header, WatchId: r.WatchId, Fragment: true, Events: evs}
}
