package topology

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"slices"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/metaetcd/metaetcd/internal/cluster/request"
	"github.com/metaetcd/metaetcd/internal/cluster/wire"
	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/keyspace"
)

// Filling is a new meta cluster that gets keys of another etcd, with their revisions, before it exists.
//
// Each member has the record `import` first, which names the run that fills it, and its other records last, `topology` as the very last. In
// between nobody can open or create a meta cluster there, and every write of the filler compares the record: it is the only writer. The clock
// begins at the revision that Complete is given, above those of the keys, and what is older is compacted.
type Filling struct {
	Info
	Ring *keyspace.Ring // by it, members are those of Info.Names

	// Begun says that an earlier run has left keys there.
	Begun bool
	// Sealed is the revision that an earlier run has decided to begin at: all keys are there, and Complete is to be called with it; 0: none.
	Sealed int64
	// Done says that the meta cluster is complete, by an earlier run with the same source.
	Done bool

	o   *opening
	rec format.ImportRecord
}

// ErrTakenOver says that another run fills the members now.
var ErrTakenOver = errors.New("metaetcd: another import has taken over the members")

// Fill claims the members for one run. They must be new, or an earlier run with the same source and configuration has left them: that one cannot
// write any more. It asks until ctx ends; a configuration or members that do not fit are an *Error, and then nothing was written.
func Fill(ctx context.Context, coordinator pb.KVClient, members []Member, spec Spec, source string) (*Filling, error) {
	return fill(ctx, coordinator, members, spec, source, (*Filling).claim)
}

// CanFill is Fill that writes nothing: what it returns only tells what Fill would find.
func CanFill(ctx context.Context, coordinator pb.KVClient, members []Member, spec Spec, source string) (*Filling, error) {
	return fill(ctx, coordinator, members, spec, source, func(*Filling, context.Context, *view) (bool, error) { return false, nil })
}

func fill(
	ctx context.Context, coordinator pb.KVClient, members []Member, spec Spec, source string, claim func(*Filling, context.Context, *view) (again bool, err error),
) (*Filling, error) {
	o, err := newOpening(coordinator, members, spec)
	if err != nil {
		return nil, err
	}
	o.filling = true
	f := &Filling{o: o, rec: format.ImportRecord{Source: source, Run: rand.Text()}}
	err = persist(ctx, func(ctx context.Context) (again bool, err error) {
		v, again, err := o.examine(ctx)
		if again || err != nil {
			return again, err
		}
		if err := f.adopt(v); err != nil || f.Done {
			return false, err
		}
		return claim(f, ctx, v)
	})
	if err != nil {
		return nil, err
	}
	f.Info, f.Ring = o.info(), o.ring
	return f, nil
}

// claim names this run on all members that are not complete.
func (f *Filling) claim(ctx context.Context, v *view) (again bool, err error) {
	for i, m := range v.members {
		if m.topo != nil {
			continue
		}
		now := request.Absent([]byte(format.KeyImport), nil)
		if m.filling != nil {
			now = request.ValueIs([]byte(format.KeyImport), m.filling.Encode())
		}
		f.o.guard = []*pb.Compare{request.Absent([]byte(format.KeyTopology), nil), now}
		if again, err = f.o.createRecords(ctx, i, put([]byte(format.KeyImport), f.rec.Encode())); again || err != nil {
			return again, wire.Name(f.o.names[i], err)
		}
	}
	return false, nil
}

// adopt takes over what earlier runs have decided.
func (f *Filling) adopt(v *view) error {
	f.Begun, f.Sealed, f.Done = false, 0, true
	for i, m := range v.members {
		f.Done = f.Done && m.topo != nil
		if m.filling == nil {
			if m.topo != nil {
				return f.o.mismatch(ErrNotEmpty, i, "", "a member of a meta cluster: an import needs new etcds")
			}
			continue
		}
		if m.filling.Source != f.rec.Source {
			return f.o.mismatch(ErrNotEmpty, i, "", fmt.Sprintf("an import from %s: go on with that, or wipe the members", m.filling.Source))
		}
		f.Begun, f.Sealed = true, max(f.Sealed, m.filling.Revision)
		f.o.want.ClusterID = m.filling.Topology.ClusterID
		if got := m.filling.Topology; !slices.Equal(got.Encode(), f.o.want.Encode()) {
			return f.o.mismatch(ErrNotEmpty, i, "", fmt.Sprintf("an import that began with %s; go on with that, or wipe the members", shape(got)))
		}
	}
	if f.o.want.ClusterID == 0 {
		f.o.want.ClusterID = randomID()
	}
	f.rec.Revision, f.rec.Topology = f.Sealed, f.o.want
	return nil
}

// shape tells topologies apart.
func shape(t format.TopologyRecord) string {
	names := make([]string, len(t.Members))
	for i, m := range t.Members {
		names[i] = m.Name
	}
	return fmt.Sprintf("the members %s, %d slots, keys placed by %s, and the coordinator %s", list(names), t.Slots, policy(t), hex(t.CoordinatorID))
}

// Guard is what every write to a member compares: it fails when another run has taken over.
func (f *Filling) Guard() []*pb.Compare {
	return []*pb.Compare{
		request.Absent([]byte(format.KeyTopology), nil), request.ValueIs([]byte(format.KeyImport), f.rec.Encode()),
	}
}

// Renew puts a member's record `import` again as it is. Earlier writes that compared its revision as well are refused from then on.
func (f *Filling) Renew() *pb.TxnRequest {
	return &pb.TxnRequest{Compare: f.Guard(), Success: []*pb.RequestOp{put([]byte(format.KeyImport), f.rec.Encode())}}
}

// Complete makes the members a meta cluster whose clock stands at the revision, which is above those of all keys. From the first write on, no
// key can be changed any more, and another run has to complete it with the same revision. It asks until ctx ends.
func (f *Filling) Complete(ctx context.Context, revision int64) error {
	return persist(ctx, func(ctx context.Context) (bool, error) {
		v, err := f.o.look(ctx)
		if err != nil {
			return false, err
		}
		sealed := f.rec
		sealed.Revision = revision
		for i, m := range v.members {
			if m.topo != nil && (m.filling == nil || m.filling.Revision != revision) {
				return false, ErrTakenOver // and completed
			}
			if m.topo != nil || m.filling != nil && m.filling.Revision == revision {
				continue
			}
			f.o.guard = f.Guard()
			if refused, err := f.o.createRecords(ctx, i, put([]byte(format.KeyImport), sealed.Encode())); refused || err != nil {
				return false, takenOver(f.o.names[i], refused, err)
			}
		}
		f.o.begin = revision
		f.o.guard = []*pb.Compare{request.Absent([]byte(format.KeyTopology), nil), request.ValueIs([]byte(format.KeyImport), sealed.Encode())}
		for i, m := range v.members {
			if m.topo != nil {
				continue
			}
			if refused, err := f.o.createMember(ctx, i); refused || err != nil {
				return false, takenOver(f.o.names[i], refused, err)
			}
		}
		return false, nil
	})
}

func takenOver(member string, refused bool, err error) error {
	if refused {
		return ErrTakenOver
	}
	return wire.Name(member, err)
}
