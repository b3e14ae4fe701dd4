package topology

import (
	"encoding/json"
	"fmt"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/metaetcd/metaetcd/internal/etcd/wire"
	"github.com/metaetcd/metaetcd/internal/format"
)

// Identity is the wire.Identity of a member: the part of its topology record
// that no version changes. An etcd's cluster ID would not do. Two etcds with the
// same flags have the same one, and it survives a wipe.
type Identity struct {
	ClusterID uint64 // of the meta cluster
	Name      string
	// Number tells the member from other etcds that have had its name: an etcd that it
	// has replaced, or that was joining in an aborted move. 0 admits any.
	Number int
	// Run is set for an etcd that has replaced a member. Its import record
	// identifies it, because it has no topology record until the cut has committed.
	Run string
	// Joining is the etcd cluster ID, in hex, of a member that receives copies.
	Joining string
}

// IdentityOf returns the identity of a member that t names.
func IdentityOf(t format.TopologyRecord, m format.TopologyMember) Identity {
	return Identity{ClusterID: t.ClusterID, Name: m.Name, Number: m.Number, Run: t.State().Cuts[m.Name].Run}
}

// IdentityByName is IdentityOf for a member of t's current or other layout.
func IdentityByName(t format.TopologyRecord, name string) Identity {
	return IdentityOf(t, format.TopologyMember{Number: t.NumberOf(name), Name: name})
}

// Probe implements wire.Identity.
func (id Identity) Probe() *pb.RangeRequest {
	if id.Run != "" {
		return &pb.RangeRequest{Key: []byte(format.KeyImport)}
	}
	return &pb.RangeRequest{Key: []byte(format.KeyTopology)}
}

// Check implements wire.Identity.
func (id Identity) Check(resp *pb.RangeResponse) *wire.RefusedError {
	etcd := hex(resp.Header.GetClusterId())
	if id.Run != "" {
		if len(resp.Kvs) > 0 && claimedBy(resp.Kvs[0].Value, id.Run) {
			return nil
		}
		return refusal(ErrLostMember,
			"is the etcd cluster %s, which lacks the data with which the member was last replaced", etcd)
	}
	if len(resp.Kvs) == 0 && etcd == id.Joining {
		r := refusal(ErrLostMember, "has lost data during the move: start the move again to recopy its keys")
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
		return refusal(ErrSwappedMember, "is another etcd named %q, with the number %d instead of %d",
			has.Member, has.NumberOf(id.Name), id.Number)
	}
	return nil
}

// claimedBy reports whether an import record was written by the given run.
func claimedBy(record []byte, run string) bool {
	var has struct {
		Run string `json:"run"`
	}
	return json.Unmarshal(record, &has) == nil && has.Run == run
}

// EtcdIdentity returns the wire.Identity of an etcd that is not a member yet.
func EtcdIdentity(etcdID uint64) wire.Identity { return etcdIdentity(hex(etcdID)) }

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
