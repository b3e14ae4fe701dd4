package topology

import (
	"encoding/json"
	"fmt"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/metaetcd/metaetcd/internal/cluster/wire"
	"github.com/metaetcd/metaetcd/internal/format"
)

// Identity is the wire.Identity of a member: the part of its topology record
// that no version changes. An etcd's cluster ID would not do. Two etcds with the
// same flags have the same one, and it survives a wipe.
type Identity struct {
	ClusterID uint64 // of the meta cluster
	Name      string
	// Number is set for a member that a move has added. An abort frees its name
	// for another etcd.
	Number int
	// Joining is the etcd cluster ID, in hex, of a member that receives copies.
	Joining string
}

// IdentityOf returns the identity of a member that t names.
func IdentityOf(t format.TopologyRecord, m format.TopologyMember) Identity {
	id := Identity{ClusterID: t.ClusterID, Name: m.Name}
	if t.State().EtcdIDs[m.Name] != "" {
		id.Number = m.Number
	}
	return id
}

// IdentityByName is IdentityOf for a member of t's current or other layout.
func IdentityByName(t format.TopologyRecord, name string) Identity {
	return IdentityOf(t, format.TopologyMember{Number: t.NumberOf(name), Name: name})
}

// Probe implements wire.Identity.
func (Identity) Probe() *pb.RangeRequest { return &pb.RangeRequest{Key: []byte(format.KeyTopology)} }

// Check implements wire.Identity.
func (id Identity) Check(resp *pb.RangeResponse) *wire.RefusedError {
	etcd := hex(resp.Header.GetClusterId())
	if len(resp.Kvs) == 0 && etcd == id.Joining {
		r := refusal(ErrLostMember, "has lost data during the move: start the move again to copy it anew")
		r.Final = true
		return r
	}
	if len(resp.Kvs) == 0 {
		return refusal(ErrLostMember,
			"is the etcd cluster %s, which has no topology record: it is not a member, or has lost its data", etcd)
	}
	// Unlike ParseTopology, this accepts later formats, so that the process can
	// report them.
	var has format.TopologyRecord
	switch err := json.Unmarshal(resp.Kvs[0].Value, &has); {
	case err != nil:
		return refusal(format.ErrMalformed, "has a topology record that cannot be read: %v", err)
	case has.ClusterID != id.ClusterID:
		return refusal(ErrForeignMember, "is the member %q of another meta cluster, %s", has.Member, hex(has.ClusterID))
	case has.Member != id.Name:
		return refusal(ErrSwappedMember, "is the member %q", has.Member)
	case id.Number != 0 && has.NumberOf(id.Name) != id.Number:
		return refusal(ErrSwappedMember, "is an etcd that was joining as %q in another move", has.Member)
	}
	return nil
}

// etcdIdentity is the wire.Identity of an etcd that has no topology record yet:
// its cluster ID, in hex. The writes that make it a member have compares that
// fail on any other member.
type etcdIdentity string

// Probe implements wire.Identity.
func (etcdIdentity) Probe() *pb.RangeRequest {
	return &pb.RangeRequest{Key: []byte(format.KeyTopology), CountOnly: true}
}

// Check implements wire.Identity.
func (id etcdIdentity) Check(resp *pb.RangeResponse) *wire.RefusedError {
	if got := hex(resp.Header.GetClusterId()); got != string(id) {
		return refusal(ErrConfig, "is the etcd cluster %s, and not %s", got, string(id))
	}
	return nil
}

func refusal(cause error, finding string, args ...any) *wire.RefusedError {
	return &wire.RefusedError{Cause: cause, Finding: fmt.Sprintf(finding, args...)}
}

// only returns m with a KV that reaches only servers with the identity, or any
// server if that is nil.
func (m Member) only(id wire.Identity) Member {
	if m.Only != nil {
		m.KV = m.Only(id)
	}
	return m
}
