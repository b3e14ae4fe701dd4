package topology

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/metaetcd/metaetcd/internal/etcd/request"
	"github.com/metaetcd/metaetcd/internal/etcd/wire"
	"github.com/metaetcd/metaetcd/internal/format"
)

// anyKey, as both key and end, is the range of all keys.
var anyKey = []byte{0}

// candidate is what an etcd that is to join holds.
type candidate struct {
	etcdID   uint64
	first    []byte // its lowest key, or nil if it is empty
	stored   *mvccpb.KeyValue
	topology format.TopologyRecord // parsed from stored, if that is not nil
}

func inspectCandidate(ctx context.Context, m Member) (c candidate, err error) {
	resp, err := read(ctx, m.KV, &pb.RangeRequest{
		Key:      anyKey,
		RangeEnd: anyKey,
		KeysOnly: true,
		Limit:    1,
	}, &pb.RangeRequest{Key: []byte(format.KeyTopology)})
	if err != nil {
		return c, wire.WithMember(m.Name, err)
	}
	c.etcdID = resp.Header.GetClusterId()
	for _, kv := range resp.Responses[0].GetResponseRange().Kvs {
		c.first = kv.Key
	}
	for _, kv := range resp.Responses[1].GetResponseRange().Kvs {
		if t, err := format.ParseTopology(kv.Value); err == nil {
			c.stored, c.topology = kv, t
		}
	}
	return c, nil
}

// abandoned reports whether the etcd was joining t's meta cluster in a move that
// has been aborted, so that nothing on it is needed.
func (c candidate) abandoned(t format.TopologyRecord) bool {
	name, state := c.topology.Member, t.State()
	number := c.topology.NumberOf(name)
	return c.stored != nil && c.topology.ClusterID == t.ClusterID && c.topology.Version() < state.Version &&
		slices.Contains(c.topology.Joining(), name) &&
		t.Layout().Number(name) != number && !slices.Contains(state.Removed, name) && (state.Stage == format.StageAborting || t.NumberOf(name) != number)
}

// checkID rejects another etcd than the one with which t's move began. Processes
// may have reached that one already, and would keep using it after the switch.
func (c candidate) checkID(name string, t format.TopologyRecord) error {
	if want := t.State().EtcdIDs[name]; slices.Contains(t.Joining(), name) && want != hex(c.etcdID) {
		return &Error{Kind: ErrConfig, Member: name, Got: fmt.Sprintf(
			"the move began with the etcd cluster %s, and this is %s: continue with that one, or abort the move first", want, hex(c.etcdID))}
	}
	return nil
}

// notEmpty returns the error for an etcd that cannot join as the named member.
func (c candidate) notEmpty(name string, t format.TopologyRecord) error {
	got := fmt.Sprintf("the key %q", c.first)
	switch {
	case c.stored != nil && c.topology.ClusterID == t.ClusterID:
		got = fmt.Sprintf("the data of the member %q", c.topology.Member)
	case c.stored != nil:
		got = fmt.Sprintf("the member %q of the meta cluster %s", c.topology.Member, hex(c.topology.ClusterID))
	}
	return &Error{Kind: ErrNotEmpty, Member: name, Got: got + ": a new member must be an empty etcd"}
}

// CheckJoining returns an *Error if an etcd cannot join the meta cluster: it is
// unsupported, not empty, or not the one with which t's move began. It writes
// nothing.
func CheckJoining(ctx context.Context, m Member, t format.TopologyRecord) error {
	version, err := requireSupported(ctx, m)
	if err != nil {
		return err
	}
	if !slices.Contains(t.Joining(), m.Name) { // a move that has begun may end
		if err := admitMember(m.Name, version); err != nil {
			return err
		}
	}
	c, err := inspectCandidate(ctx, m)
	if err != nil {
		return err
	}
	if c.first != nil && !c.abandoned(t) {
		return c.notEmpty(m.Name, t)
	}
	return c.checkID(m.Name, t)
}

// Join gives a member of t.Joining its records, except the slots' records, and drops
// its earlier history. It is idempotent, and returns an *Error if the etcd is not
// empty, or not the etcd with which the move began.
func Join(ctx context.Context, m Member, t format.TopologyRecord) error {
	t.Member = m.Name
	joined, m := m.only(IdentityByName(t, m.Name)), m.only(etcdIdentity(t.State().EtcdIDs[m.Name]))
	create := &pb.TxnRequest{
		Compare: []*pb.Compare{request.Absent(anyKey, anyKey)},
		Success: []*pb.RequestOp{request.Set(format.KeyTopology, t.Encode())},
	}
	for _, key := range memberRecords() {
		value, _ := initialValue(format.KindOf(key), 1)
		create.Success = append(create.Success, request.Set(key, value))
	}
	for {
		c, err := inspectCandidate(ctx, m)
		switch err = cmp.Or(err, c.checkID(m.Name, t)); {
		case err != nil:
			return err
		case c.first == nil:
			err = write(ctx, m, create)
		case c.abandoned(t):
			err = c.wipe(ctx, m)
		case c.stored == nil || c.topology.ClusterID != t.ClusterID:
			return c.notEmpty(m.Name, t)
		case c.topology.Version() > t.Version():
			return &LaterVersionError{c.topology}
		case c.topology.Member == m.Name && c.topology.Version() == t.Version():
			return dropHistory(ctx, joined, c.stored)
		default:
			return c.notEmpty(m.Name, t)
		}
		if err != nil {
			return err
		}
	}
}

// dropHistory compacts what a member has held before one of its first records.
// Reads of the past search all its revisions, and would take the stamps and keys
// of another meta cluster for their own.
func dropHistory(ctx context.Context, m Member, record *mvccpb.KeyValue) error {
	const firstWrite = 2
	if record.CreateRevision == firstWrite {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, rpcTimeout)
	defer cancel()
	// A watch from an import's revision starts just before the clock record.
	_, err := m.KV.Compact(ctx, &pb.CompactionRequest{Revision: record.CreateRevision - 1})
	if errors.Is(err, rpctypes.ErrGRPCCompacted) {
		return nil
	}
	return wire.WithMember(m.Name, err)
}

// Dismiss empties a member that was joining in a move that t has aborted. It
// leaves any other etcd alone.
func Dismiss(ctx context.Context, m Member, t format.TopologyRecord) error {
	m = m.only(nil) // wipe has its own guard
	c, err := inspectCandidate(ctx, m)
	if err != nil || !c.abandoned(t) {
		return err
	}
	return c.wipe(ctx, m)
}

// wipe deletes all keys, unless the etcd has got another topology record.
func (c candidate) wipe(ctx context.Context, m Member) error {
	return write(ctx, m, &pb.TxnRequest{
		Compare: []*pb.Compare{request.ValueIs(c.stored.Key, c.stored.Value)},
		Success: []*pb.RequestOp{request.Delete(&pb.DeleteRangeRequest{Key: anyKey, RangeEnd: anyKey})},
	})
}

func write(ctx context.Context, m Member, req *pb.TxnRequest) error {
	ctx, cancel := context.WithTimeout(ctx, rpcTimeout)
	defer cancel()
	_, err := m.KV.Txn(ctx, req)
	return wire.WithMember(m.Name, err)
}
