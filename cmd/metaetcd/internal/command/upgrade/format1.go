package upgrade

import (
	"encoding/binary"
	"encoding/json"
	"fmt"
	"math"
	"slices"
	"strings"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/protobuf/proto"

	"github.com/metaetcd/metaetcd/internal/format"
)

const oldFormat = 1

// These names exist only in format 1. The names and values of the fence, the lock,
// the slots, the lease records and `compacted` are the same as in format 2.
const (
	oldKeyClock       = "\x00clock" // epoch and highest stamp
	oldMarkPrefix     = "\x00mark/"
	oldTxnPrefix      = "\x00txn/"
	oldHeldPrefix     = "\x00held/"
	oldAttachedPrefix = "\x00attached/" // followed by the lease and the key

	oldClockPrefix = "\x00metaetcd/clock/" // on the coordinator
)

// A mark is a stamp and one of several reasons. With these two reasons, every event
// in the member revision has the mark's stamp.
const (
	markExclusive = 5
	markPart      = 6 // followed by varints: parts, index, and pairs of operation and event count
)

// oldTopology is the topology record of format 1.
type oldTopology struct {
	Format        int      `json:"format"`
	ClusterID     uint64   `json:"cluster_id,string"`
	Member        string   `json:"member"`
	Members       []string `json:"members"`
	Slots         int      `json:"slots"`
	Segments      int      `json:"segments"`
	Separator     byte     `json:"separator"`
	CoordinatorID uint64   `json:"coordinator_id,string"`

	// Upgrading marks a frozen member. A process of format 1 rejects a record
	// with an unknown field, so it cannot open the meta cluster any more.
	Upgrading bool `json:"upgrading,omitempty"`
}

func parseOldTopology(b []byte) (t oldTopology, err error) {
	if err := json.Unmarshal(b, &t); err != nil {
		return t, fmt.Errorf("%w: topology: %w", format.ErrMalformed, err)
	}
	return t, nil
}

func (t oldTopology) encode() ([]byte, error) { return json.Marshal(t) }

// upgraded returns the record of format 2, which places keys as format 1 does.
// The first member by name keeps the compacted revision.
func (t oldTopology) upgraded() format.TopologyRecord {
	r := format.TopologyRecord{
		Format: format.TopologyFormat, ClusterID: t.ClusterID, Member: t.Member, Compacted: 1,
		Slots: t.Slots, Segments: t.Segments, Separator: t.Separator, CoordinatorID: t.CoordinatorID,
	}
	for i, name := range slices.Sorted(slices.Values(t.Members)) {
		r.Members = append(r.Members, format.TopologyMember{Number: i + 1, Name: name})
	}
	return r
}

// parseOldDecision returns the parts of a decision by member index. Format 2
// encodes a decision the same way, with numbers in place of indices. Index 0,
// which it reserves, cannot occur: that member would be the primary.
func parseOldDecision(b []byte, members int) (map[int]*pb.TxnRequest, error) {
	d, err := format.ParseDecision(b)
	if err != nil {
		return nil, err
	}
	parts := map[int]*pb.TxnRequest{}
	for _, p := range d.Parts {
		parts[p.Member] = &pb.TxnRequest{}
		if p.Member >= members || proto.Unmarshal(p.Txn, parts[p.Member]) != nil {
			return nil, fmt.Errorf("%w: the decision of revision %d", format.ErrMalformed, d.Stamp)
		}
	}
	return parts, nil
}

// oldRevision is what the reserved records in a member revision of format 1 say
// about its user events. A put carries its stamp in its header; a delete is
// stamped by a mark, or else by the clock of its slot.
type oldRevision struct {
	exclusive int64         // stamp of all events; 0: they have their own
	slots     map[int]int64 // stamps by slot
	orders    []int         // each event's position in its transaction
}

// parseOldRevision reads the reserved records of a member revision and returns
// its user events.
func parseOldRevision(events []*mvccpb.Event) (r oldRevision, user []*mvccpb.Event, err error) {
	r.slots = map[int]int64{}
	var part []byte
	for _, ev := range events {
		key, value := ev.Kv.Key, ev.Kv.Value
		switch kind := format.KindOf(key); {
		case kind == format.KindUser:
			user = append(user, ev)
		case len(value) < 8:
		case kind == format.KindSlot:
			if stamp, _ := format.ParseNumber(value); stamp < math.MaxInt64 { // else it is a lock
				r.slots[format.SlotOf(key)] = stamp
			}
		case strings.HasPrefix(string(key), oldMarkPrefix) && len(value) > 8 &&
			(value[8] == markExclusive || value[8] == markPart):
			r.exclusive, _ = format.ParseNumber(value)
			if value[8] == markPart {
				part = value[9:]
			}
		}
	}
	if part != nil {
		r.orders, err = parseOrders(part, len(user))
		return r, user, err
	}
	for i := range user {
		r.orders = append(r.orders, i)
	}
	return r, user, nil
}

// parseOrders returns the operation of each of a part's events.
func parseOrders(b []byte, events int) (orders []int, err error) {
	malformed := fmt.Errorf("%w: the mark of a transaction does not match its %d events", format.ErrMalformed, events)
	var numbers []int
	for len(b) > 0 {
		n, width := binary.Uvarint(b)
		if width <= 0 || n > math.MaxInt32 {
			return nil, malformed
		}
		numbers, b = append(numbers, int(n)), b[width:]
	}
	if len(numbers) < 2 || len(numbers)%2 != 0 {
		return nil, malformed
	}
	for run := range slices.Chunk(numbers[2:], 2) {
		if len(orders)+run[1] > events {
			return nil, malformed
		}
		orders = append(orders, slices.Repeat(run[:1], run[1])...)
	}
	if len(orders) != events {
		return nil, malformed
	}
	return orders, nil
}
