package damage

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"

	"github.com/metaetcd/metaetcd/internal/cluster/topology"
	"github.com/metaetcd/metaetcd/internal/etcd/wire"
	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/log/history"
	"github.com/metaetcd/metaetcd/internal/log/mergedlog"
	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// maxSilence limits the wait for the next revision of a member's history. It is long
// because etcd loads all of that history before it sends any.
const maxSilence = 5 * time.Minute

var errSilent = fmt.Errorf("it has sent none of its history for %s", maxSilence)

// Judge returns the damage of a member of t's layout, or nil if it is intact. It
// writes nothing, and the meta cluster may be in use. It fails if the member does
// not respond, and with a *wire.RefusedError if the client leads to another member.
// It may read the member's whole history, so ctx needs no deadline: Judge waits as
// long as revisions keep arriving.
//
// A member with foreign writes that has also gone back is reported as gone back.
// Foreign writes are all those that are known, or uncompacted since the witness.
func (w Witnesses) Judge(ctx context.Context, cli *clientv3.Client, t format.TopologyRecord, name string) (*Error, error) {
	member := format.TopologyMember{Number: t.Layout().Number(name), Name: name}
	if member.Number == 0 {
		return nil, fmt.Errorf("metaetcd: %q is not a member", name)
	}
	ctx, giveUp := context.WithCancelCause(ctx)
	defer giveUp(nil)
	silence := time.AfterFunc(maxSilence, func() { giveUp(errSilent) })
	defer silence.Stop()
	monitor := NewMonitor(zap.NewNop())
	monitor.Follow(t, nil)
	stopper := syncutil.NewStopper(ctx)
	servers := wire.NewServers(stopper, cli, func(*wire.RefusedError) {})
	defer servers.Close()
	defer stopper.Wait()
	defer stopper.Stop(nil)
	g := monitor.Guard(member.Number)
	g.adopt(w[member.Number])
	d, err := g.judge(ctx, servers.Only(monitor.Identity(t, member)), func() { silence.Reset(maxSilence) })
	if refused := refusedFor(err); refused != nil {
		return prevailing(g.Damage(), refused), nil
	}
	if err != nil && errors.Is(context.Cause(ctx), errSilent) {
		err = errSilent
	}
	return d, wire.WithMember(name, err)
}

// reportingMember calls arrived for each revision of a watch.
type reportingMember struct {
	history.Member
	arrived func()
}

// Watch implements history.Member.
func (m reportingMember) Watch(ctx context.Context, from int64, prevKV bool, fn func(mergedlog.MemberRevision) (bool, error)) error {
	return m.Member.Watch(ctx, from, prevKV, func(r mergedlog.MemberRevision) (bool, error) {
		m.arrived()
		return fn(r)
	})
}

func (g *Guard) judge(ctx context.Context, servers *wire.Servers, arrived func()) (*Error, error) {
	kv := servers.PlainKV()
	resp, err := kv.Range(ctx, &pb.RangeRequest{Key: []byte(format.KeyTopology), CountOnly: true})
	if err == nil {
		err = g.searchAllUnlessWitnessed(ctx, kv)
	}
	if err != nil {
		return nil, err
	}
	seen := g.memory()
	seen.Revision = cmp.Or(seen.Revision, seen.Joined)
	if seen.Foreign != nil && (seen.Revision == 0 || seen.Foreign.Revision <= seen.Revision) {
		seen.Revision = seen.Foreign.Revision - 1
	}
	if seen.Revision > 0 {
		m := reportingMember{history.NewMember(kv, servers.Watches(), nil), arrived}
		if err := g.verify(ctx, m, seen.Revision, resp.Header.GetRevision()); err != nil {
			return nil, err
		}
	}
	anywhere := func([]byte) bool { return true }
	key, _, err := topology.FindForeignKey(ctx, kv, anywhere, nil)
	g.ForeignKey(key)
	return g.Damage(), err
}
