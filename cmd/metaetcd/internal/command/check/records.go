package check

import (
	"context"
	"errors"
	"fmt"
	"math"
	"slices"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"

	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/survey"
	"github.com/metaetcd/metaetcd/internal/clock"
	"github.com/metaetcd/metaetcd/internal/etcd/request"
	"github.com/metaetcd/metaetcd/internal/format"
)

// member reads one member.
type member struct {
	name   string
	kv     pb.KVClient
	owners *survey.Owners
	first  int64 // the period's first revision; keys that moved here are below it
	floor  int64 // a stamp known to have reached the member
}

// records holds a member's reserved records at one revision, except the lease
// attachment entries.
type records struct {
	topology     *format.TopologyRecord
	created      int64 // member revision that first wrote topology
	epoch, fence int64
	clock        format.ClockRecord
	rev          int64         // member revision
	highest      int64         // highest stamp seen; above clock only if that went back
	slots        map[int]int64 // slot clocks; MaxInt64 if locked
	// slots locked by each transaction; the member lock counts as one
	locks     map[string]int
	occupied  []string                  // the process that occupies the member, if any
	decisions map[string]format.Decided // by transaction
	held      []string                  // leases held by transactions
	leases    map[int64]format.LeaseRecord
	auth      authRecords
	broken    []string // keys of malformed records
	unknown   []string
	missing   []string
}

// readRecords reads the reserved records, except the attachment entries, which
// can be numerous.
func (m *member) readRecords(ctx context.Context, timeout time.Duration) (*records, error) {
	entries, behind := format.AllAttachedRange()
	resp, err := m.kv.Txn(ctx, &pb.TxnRequest{Success: []*pb.RequestOp{
		request.Range(&pb.RangeRequest{Key: []byte{format.Reserved}, RangeEnd: entries}),
		request.Range(&pb.RangeRequest{Key: behind, RangeEnd: []byte(format.FirstUserKey)}),
	}})
	if err != nil {
		return nil, err
	}
	r := &records{
		slots:     map[int]int64{},
		locks:     map[string]int{},
		decisions: map[string]format.Decided{},
		leases:    map[int64]format.LeaseRecord{},
	}
	seen := map[format.KeyKind]bool{}
	for _, kv := range slices.Concat(resp.Responses[0].GetResponseRange().Kvs, resp.Responses[1].GetResponseRange().Kvs) {
		kind := format.KindOf(kv.Key)
		seen[kind] = true
		if err := r.add(kind, kv); err != nil {
			r.broken = append(r.broken, fmt.Sprintf("%q", kv.Key))
		}
	}
	for kind, name := range map[format.KeyKind]string{
		format.KindTopology: format.KeyTopology, format.KindFence: format.KeyFence, format.KindLock: format.KeyLock, format.KindClock: format.KeyClock, format.KindCompacted: format.KeyCompacted,
	} {
		if !seen[kind] {
			r.missing = append(r.missing, fmt.Sprintf("%q", name))
		}
	}
	slices.Sort(r.missing)
	r.rev = resp.Header.Revision
	m.floor, err = m.readHighest(ctx, r.rev, timeout)
	r.highest = max(r.clock.Highest, m.floor)
	return r, err
}

// add parses and stores one record. It fails if the record is malformed.
func (r *records) add(kind format.KeyKind, kv *mvccpb.KeyValue) (err error) {
	switch kind {
	case format.KindTopology:
		t, err := format.ParseTopology(kv.Value)
		r.topology, r.created = &t, kv.CreateRevision
		return err
	case format.KindFence:
		r.epoch, r.fence, err = format.ParsePair(kv.Value)
	case format.KindClock:
		r.clock, err = format.ParseClock(kv.Value)
	case format.KindCompacted:
		_, err = format.ParseNumber(kv.Value)
	case format.KindLock:
		return r.lock(kv.Value)
	case format.KindSlot:
		if r.slots[format.SlotOf(kv.Key)], err = format.ParseNumber(kv.Value); err == nil {
			err = r.lock(kv.Value)
		}
	case format.KindManifest, format.KindNested:
		if len(kv.Value) > 0 {
			_, err = format.DecodeManifest(kv.Value)
		}
	case format.KindLease:
		r.leases[format.LeaseOf(kv.Key)], err = format.ParseLease(kv.Value)
	case format.KindHeld:
		r.held = append(r.held, fmt.Sprintf("%x of transaction %x", format.LeaseOf(kv.Key), format.HeldBy(kv.Key)))
	case format.KindTxn:
		id, err := format.TxnOf(kv.Key)
		if err != nil {
			return err
		}
		d, err := format.ParseDecision(kv.Value)
		if err != nil || d.Aborted {
			return err
		}
		for _, t := range d.All(id) {
			r.decisions[fmt.Sprintf("%x", t.ID)] = t
		}
	case format.KindMove:
		_, err = format.ParseMove(kv.Value)
	case format.KindImport:
		_, err = format.ParseImport(kv.Value)
	case format.KindAuth:
		r.auth.version, err = format.ParseAuthVersion(kv.Value)
	case format.KindAuthState:
		err = r.auth.addState(kv.Value)
	case format.KindUnknown:
		r.unknown = append(r.unknown, fmt.Sprintf("%q", kv.Key))
	}
	return err
}

func (r *records) lock(value []byte) error {
	h, held, err := format.ParseHolder(value)
	switch {
	case held && h.Occupies():
		r.occupied = append(r.occupied, fmt.Sprintf("%x", h.ID))
	case held:
		r.locks[fmt.Sprintf("%x", h.ID)]++
	}
	return err
}

const (
	restore  = "run `metaetcd repair` or, if the finding remains, `metaetcd member replace`"
	foreign  = "run `metaetcd repair`, and allow only metaetcd to write to a member"
	harmless = "they do no harm, but allow only metaetcd to write to a member"
)

// damage reports missing, malformed and unknown records. repair is the remedy for
// the first two.
func (r *records) damage(member, repair string) (found []Finding) {
	if len(r.missing) > 0 {
		found = append(found, Finding{member, summarize("has no record", r.missing) + ": it has lost data", repair})
	}
	if len(r.broken) > 0 {
		found = append(found, Finding{member, summarize("has records that cannot be read:", r.broken), repair})
	}
	if len(r.unknown) > 0 {
		found = append(found,
			Finding{member, summarize("has reserved keys that metaetcd does not write:", r.unknown), harmless})
	}
	return found
}

// permanent returns the findings that work in progress cannot explain.
func (c *checker) permanent(s *view) (found []Finding) {
	for i, r := range s.members {
		add := func(todo, format string, args ...any) {
			found = append(found, Finding{c.members[i].name, fmt.Sprintf(format, args...), todo})
		}
		found = append(found, r.damage(c.members[i].name, restore)...)
		if wrong := c.undecidable(r); len(wrong) > 0 {
			add(restore, "%s", summarize("has decisions that cannot be applied, for the transactions", wrong))
		}
		found = slices.Concat(found, c.slots(i, r, s.start), r.lowClock(c.members[i].name))
		if s.foreign == nil && s.clock.Epoch > 0 && !s.clock.Held && r.epoch == s.clock.Epoch && r.highest > s.clock.Now {
			add("wipe the coordinator; any process then rebuilds the clock",
				"has seen revision %d, and the coordinator's clock is at %d", r.highest, s.clock.Now)
		}
	}
	return slices.Concat(found, c.topologyConflicts(s), c.authConflicts(s), c.checkCoordinator(s))
}

// undecidable returns the transactions whose decisions name an unknown member,
// or have a stamp above the primary's highest. A decision that was already
// applied is harmless, and may remain until the next process starts.
func (c *checker) undecidable(r *records) (ids []string) {
	for id, d := range r.decisions {
		unknown := func(p format.DecidedPart) bool {
			return !slices.ContainsFunc(c.Topology.Members, func(m format.TopologyMember) bool {
				return m.Number == p.Member
			})
		}
		if d.Stamp > r.highest || slices.ContainsFunc(d.Parts, unknown) {
			ids = append(ids, id)
		}
	}
	slices.Sort(ids)
	return ids
}

// slots checks that the member has a slot clock for exactly its own slots, and
// that none is above both its highest stamp and start. A move neither removes the
// clocks of slots that the member gives away, nor those that it was to receive.
func (c *checker) slots(i int, r *records, start int64) (found []Finding) {
	var none, high, others []string
	mine := map[int]bool{}
	for _, slot := range c.ring.SlotsOf(i) {
		mine[slot] = true
		at, exists := r.slots[slot]
		switch {
		case !exists:
			none = append(none, fmt.Sprint(slot))
		case at > max(r.highest, start) && at != math.MaxInt64:
			high = append(high, fmt.Sprint(slot))
		}
	}
	for slot := range r.slots {
		if !mine[slot] && !c.Topology.HasChanged() {
			others = append(others, fmt.Sprint(slot))
		}
	}
	slices.Sort(others)
	name := c.members[i].name
	if len(none) > 0 {
		found = append(found,
			Finding{name, summarize("has no clock for the slots", none) + ": their keys cannot be written", restore})
	}
	if len(high) > 0 {
		found = append(found,
			Finding{name, summarize("has clocks above every revision that it has seen, for the slots", high), restore})
	}
	if len(others) > 0 {
		found = append(found, Finding{name, summarize("has clocks of other members' slots:", others), harmless})
	}
	return found
}

func (c *checker) checkCoordinator(s *view) []Finding {
	const wipe = "wipe it; any process then rebuilds the clock"
	switch {
	case s.foreign != nil:
		return []Finding{
			{
				coordinator,
				s.foreign.Error(),
				"configure the right coordinator, or delete the keys that are not metaetcd's",
			},
		}
	case s.clock.EtcdID != c.Topology.CoordinatorID:
		return []Finding{{
			coordinator, fmt.Sprintf("is the etcd cluster %x, and the recorded one is %x",
				s.clock.EtcdID, c.Topology.CoordinatorID),
			"configure the right coordinator; " + clock.ReplaceHint,
		}}
	}
	for i, r := range s.members {
		if s.clock.Epoch > 0 && r.epoch > s.clock.Epoch {
			return []Finding{
				{
					coordinator,
					fmt.Sprintf("is in epoch %d, and member %s in %d: it was rolled back to older data",
						s.clock.Epoch, c.members[i].name, r.epoch),
					wipe,
				},
			}
		}
	}
	return nil
}

func isForeign(err error) bool {
	return errors.As(err, new(*clock.ForeignCoordinatorError))
}
