package damage

import (
	"context"
	"encoding/json"
	"fmt"
	"strconv"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/metaetcd/metaetcd/internal/clock"
	"github.com/metaetcd/metaetcd/internal/etcd/request"
	"github.com/metaetcd/metaetcd/internal/etcd/wire"
	"github.com/metaetcd/metaetcd/internal/keyspace"
)

// Prefix begins the keys of all witnesses on the coordinator.
const Prefix = clock.Prefix + "seen/"

// Witness is what processes have seen of one member. The zero value says nothing.
type Witness struct {
	// Of has the member's name and run. Members that are restored from snapshots forget
	// which numbers were used, so a number alone may mean another etcd.
	Of string `json:"of,omitempty"`
	// Version is the topology version of the process that wrote the witness. A process
	// with an earlier version leaves the witness alone, because it may not know of a
	// cut.
	Version int64 `json:"version"`
	// Revision is the member revision up to which foreign writes were looked for.
	Revision int64 `json:"revision"`
	Epoch    int64 `json:"epoch"`
	// Highest is the highest stamp or fence. Unlike the revision, it shows a
	// snapshot that was restored with etcdutl's --bump-revision.
	Highest int64  `json:"highest"`
	Foreign *Error `json:"foreign,omitempty"`
	// Joined stands in for Revision until a process has followed the member. It is no
	// lower bound, because a joining member may be wiped and copied again.
	Joined int64 `json:"joined,omitempty"`
	// At is the latest position of a stream.
	At Position `json:"at,omitzero"`
	// Missed is a position that a server was refused for. Later figures do not replace
	// it, because they may be that server's.
	Missed Position `json:"missed,omitzero"`

	modRevision int64 // on the coordinator; 0 if it has none
}

// Witnesses has witnesses by member number.
type Witnesses map[int]Witness

// LastNumber returns the highest member number in w, or 0.
func (w Witnesses) LastNumber() (last int) {
	for number := range w {
		last = max(last, number)
	}
	return last
}

// raise returns w with the higher figures of o.
func (w Witness) raise(o Witness) Witness {
	w.Revision, w.Epoch, w.Highest = max(w.Revision, o.Revision), max(w.Epoch, o.Epoch), max(w.Highest, o.Highest)
	w.Joined, w.At, w.Missed = max(w.Joined, o.Joined), w.At.later(o.At), w.Missed.later(o.Missed)
	return w
}

// prefixOf includes the meta cluster's ID, because a witness may be written to a
// coordinator that has just been wiped for another meta cluster.
func prefixOf(cluster uint64) string { return fmt.Sprintf("%s%x/", Prefix, cluster) }

// ReadWitnesses returns the witnesses of a meta cluster, by member number. A
// malformed witness says nothing, and will be overwritten.
func ReadWitnesses(ctx context.Context, coordinator pb.KVClient, cluster uint64) (Witnesses, error) {
	keys := keyspace.Prefix([]byte(prefixOf(cluster)))
	resp, err := coordinator.Range(ctx, &pb.RangeRequest{Key: keys.Key, RangeEnd: keys.End})
	if err != nil {
		return nil, wire.WithMember("", err)
	}
	all := Witnesses{}
	for _, kv := range resp.Kvs {
		number, err := strconv.Atoi(string(kv.Key[len(keys.Key):]))
		if err != nil {
			continue
		}
		var w Witness
		if json.Unmarshal(kv.Value, &w) != nil {
			w = Witness{}
		}
		w.modRevision = kv.ModRevision
		all[number] = w
	}
	return all, nil
}

// Joining records the revision of a joining member from which its copies are final.
// No stream follows it yet, so the processes search from there after the switch.
func Joining(ctx context.Context, coordinator pb.KVClient, cluster uint64, number int, rev int64) error {
	stored, err := ReadWitnesses(ctx, coordinator, cluster)
	if err != nil || stored[number].Revision != 0 { // Another mover has switched.
		return err
	}
	w := Witness{Joined: rev, modRevision: stored[number].modRevision}
	_, err = coordinator.Txn(ctx, request.Only(w.swap(cluster, number)))
	return wire.WithMember("", err)
}

// swap returns an operation that stores w unless another process has replaced
// the witness that w was derived from.
func (w Witness) swap(cluster uint64, number int) *pb.RequestOp {
	key := []byte(prefixOf(cluster) + strconv.Itoa(number))
	value, _ := json.Marshal(w) // strings and integers can always be encoded
	return request.Txn(&pb.TxnRequest{
		Compare: []*pb.Compare{request.ModIs(key, w.modRevision)},
		Success: []*pb.RequestOp{request.Put(&pb.PutRequest{Key: key, Value: value})},
	})
}

// tellsMoreThan reports whether w should replace a witness that it has adopted.
func (w Witness) tellsMoreThan(o Witness) bool {
	return w.Revision > o.Revision || w.Epoch > o.Epoch || w.Highest > o.Highest ||
		w.Joined > 0 && o.Revision == 0 && o.Joined == 0 || w.accusesMoreThan(o)
}

// accusesMoreThan is tellsMoreThan for evidence of damage.
func (w Witness) accusesMoreThan(o Witness) bool {
	return w.Missed.Revision > o.Missed.Revision ||
		(w.Foreign == nil) != (o.Foreign == nil) || combine(o.Foreign, w.Foreign) != o.Foreign ||
		w.Foreign != nil && w.Foreign.Revision != o.Foreign.Revision // a cut has undone o's
}
