package damage

import (
	"context"
	"slices"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.uber.org/zap"

	"github.com/metaetcd/metaetcd/internal/etcd/wire"
	"github.com/metaetcd/metaetcd/internal/format"
)

// gatherTimeout is how long a command waits for witnesses that it can do without.
const gatherTimeout = 2 * time.Second

// checkTimeout limits Check. Its reads and writes follow one another, and must fit
// on a slow disk too.
const checkTimeout = 4 * wire.CommitTimeout

// Check compares every member with all that the coordinator and the members have
// witnessed. A process must call it before it raises members to replace a lost
// clock, because that would hide a rollback. It fails unless all members respond, have
// their records, and have not gone back.
//
// It returns the members of which no witness is left. They may have lost anything, so
// it has their whole logs searched.
func (m *Monitor) Check(ctx context.Context) (unwitnessed []string, err error) {
	l := m.layout()
	ctx, cancel := context.WithTimeout(ctx, checkTimeout)
	defer cancel()
	if _, err := l.load(ctx); err != nil {
		return nil, err
	}
	if err := l.check(ctx); err != nil {
		return nil, err
	}
	for _, g := range l.guards {
		if g.memory().Epoch == 0 {
			unwitnessed = append(unwitnessed, g.name)
		}
	}
	return unwitnessed, l.flush(ctx)
}

func (l layout) check(ctx context.Context) error {
	err := l.eachAttached(func(g *Guard) error {
		_, err := l.readCopy(ctx, g)
		return err
	})
	if err != nil {
		return err
	}
	return l.eachAttached(func(g *Guard) error {
		if err := g.Examine(ctx); err != nil {
			return err
		}
		return wire.WithMember(g.name, g.searchAllUnlessWitnessed(ctx, g.attached().kv))
	})
}

// searchAllUnlessWitnessed makes the next search begin at the member's origin, if
// nothing says how far it has been searched.
func (g *Guard) searchAllUnlessWitnessed(ctx context.Context, kv pb.KVClient) error {
	if seen := g.memory(); seen.Revision > 0 || seen.Joined > 0 {
		return nil
	}
	origin, err := Origin(ctx, kv)
	if err == nil {
		g.adopt(Witness{Joined: origin})
	}
	return err
}

// Check is Monitor.Check for a command that is about to freeze the survivors, which
// are members of t, by name. The coordinator is nil if it is lost. Check writes nothing,
// and returns the witnesses of all members. If a survivor has lost data, the error is
// its *Error. Foreign writes are no obstacle.
func Check(ctx context.Context, t format.TopologyRecord, coordinator pb.KVClient, survivors map[string]pb.KVClient) (Witnesses, error) {
	l := layoutOf(t, coordinator, survivors)
	stored, err := l.load(ctx)
	if err != nil {
		return nil, err
	}
	err = l.check(ctx)
	if i := slices.IndexFunc(l.guards, func(g *Guard) bool { return !g.HasRecords() }); i >= 0 {
		return nil, l.guards[i].Reported()
	}
	all := l.witnesses()
	for number, w := range stored {
		if _, ok := all[number]; !ok { // of a member that has left, or that only a lost version has
			all[number] = w
		}
	}
	return all, err
}

// Gather returns the witnesses of t's members: those on the coordinator, raised by the
// copies on the members that respond soon.
func Gather(ctx context.Context, t format.TopologyRecord, coordinator pb.KVClient, members map[string]pb.KVClient) (Witnesses, error) {
	l := layoutOf(t, coordinator, members)
	err := l.gather(ctx, gatherTimeout)
	return l.witnesses(), err
}

// Store raises the witnesses of t's members on a coordinator to w.
func (w Witnesses) Store(ctx context.Context, t format.TopologyRecord, coordinator pb.KVClient) error {
	l := layoutOf(t, coordinator, nil)
	for _, g := range l.guards {
		g.adopt(w[g.number])
	}
	return l.flush(ctx)
}

// layoutOf returns the guards of a command. They know only what they are told, and do
// not consult the coordinator for each examination.
func layoutOf(t format.TopologyRecord, coordinator pb.KVClient, members map[string]pb.KVClient) layout {
	m := NewMonitor(zap.NewNop())
	m.Follow(t, nil)
	l := m.layout()
	l.coordinator = coordinator
	for _, g := range l.guards {
		g.Attach(members[g.name], func() {})
	}
	return l
}
