package reshard

import (
	"context"
	"errors"
	"slices"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.uber.org/zap"

	"github.com/metaetcd/metaetcd/internal/admin/bulk"
	"github.com/metaetcd/metaetcd/internal/cluster/topology"
	"github.com/metaetcd/metaetcd/internal/etcd/request"
	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/log/history"
	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// maxHintKey limits the key in a move record. A prefix of it serves as well.
const maxHintKey = 256

// move is the work of one mover in the stage of copying.
type move struct {
	*Mover
	view     *View
	routes   router
	members  map[string]*Member // of both layouts
	sources  []*Member          // all members of the current layout
	targets  []*writer          // all members of the next, by name
	follower *follower
}

// copyAndSwitch brings the keys to their targets, and commits the switch.
func (m *Mover) copyAndSwitch(ctx context.Context, v *View) error {
	mv := &move{Mover: m, view: v}
	from, err := mv.open(ctx)
	if err != nil {
		return err
	}
	measuring := syncutil.NewStopper(ctx)
	defer measuring.Wait()
	defer measuring.Stop(context.Canceled)
	for _, w := range mv.targets {
		w.reserve = w.NewReserve(measuring)
	}
	m.progress.begin(PhaseCopying, from.Keys)
	if err := mv.pass(ctx, from); err != nil {
		return err
	}
	for {
		err := mv.verifyAndSwitch(ctx)
		if !errors.As(err, new(*history.MemberCompactedError)) {
			return err
		}
		m.Logger.Warn("a compaction has overtaken the move; verifying the copies again", zap.Error(err))
	}
}

// open gives the targets their records and takes over from earlier movers. It
// returns how far they have come.
func (mv *move) open(ctx context.Context) (from format.MoveRecord, err error) {
	v, next := mv.view, *mv.view.State().Other
	if mv.routes, err = newRouter(v.Layout(), next); err != nil {
		return from, err
	}
	if mv.members, err = mv.connect(ctx, v, append(v.Layout().Names(), v.Joining()...)); err != nil {
		return from, err
	}
	for _, name := range v.Layout().Names() {
		mv.sources = append(mv.sources, mv.members[name])
	}
	for _, name := range v.Joining() {
		join := func(ctx context.Context) error { return topology.Join(ctx, mv.members[name].Member, v.TopologyRecord) }
		if err := bulk.Persist.Do(ctx, join); err != nil {
			return from, err
		}
	}
	if mv.targets, from, err = claim(ctx, v, mv.members, next.Names()); err != nil {
		return from, err
	}
	if !mv.progress.expected() {
		flows, err := mv.survey(ctx, v, mv.members, next, sampleOfMoving)
		if err != nil {
			return from, err
		}
		mv.progress.expect(flows.moving())
	}
	return from, mv.eachTarget(ctx, mv.createSlots)
}

func (mv *move) eachTarget(ctx context.Context, f func(ctx context.Context, w *writer) error) error {
	return syncutil.FanOut(ctx, len(mv.targets), func(ctx context.Context, i int) error {
		return f(ctx, mv.targets[i])
	})
}

// ready makes sure that no earlier transaction can still commit on a target.
func (mv *move) ready(ctx context.Context) error {
	return mv.eachTarget(ctx, func(ctx context.Context, w *writer) error { return w.guarded.Settle(ctx) })
}

// createSlots creates the slot records that a target lacks for the next layout.
// Those that it has stay: a slot clock that is too high does no harm, since the
// next period's stamps are above it.
func (mv *move) createSlots(ctx context.Context, w *writer) error {
	key, end := format.SlotRange()
	resp, err := w.etcd().Range(ctx, &pb.RangeRequest{Key: key, RangeEnd: end, KeysOnly: true})
	if err != nil {
		return err
	}
	has := map[int]bool{}
	for _, kv := range resp.Kvs {
		has[format.SlotOf(kv.Key)] = true
	}
	var ops []*pb.RequestOp
	for _, slot := range mv.routes.next.SlotsOf(slices.Index(mv.routes.nextNames, w.Name)) {
		if !has[slot] {
			ops = append(ops, request.Put(&pb.PutRequest{Key: format.SlotKey(slot), Value: format.Number(0)}))
		}
	}
	return w.persistAll(ctx, ops)
}

// pass copies every moving key that differs on its target, from a position on.
// While the sources are followed, it keeps up with their changes.
func (mv *move) pass(ctx context.Context, from format.MoveRecord) error {
	for _, source := range mv.sources {
		start := firstKey
		switch {
		case source.Name < from.Source:
			continue
		case source.Name == from.Source && from.Key != "":
			start = []byte(from.Key)
		}
		err := source.scan(ctx, start, func(keys [][]byte) error {
			for _, w := range mv.targets {
				if mv.follower == nil {
					w.record.Source, w.record.Key = source.Name, format.QuotedKey(keys[0][:min(len(keys[0]), maxHintKey)])
				}
			}
			groups := mv.routes.group(keys, func(r route) bool { return r.from == source.Name && r.to != r.from })
			if err := mv.equalizeAll(ctx, groups, paced); err != nil {
				return err
			}
			return mv.keepUp(ctx)
		})
		if err != nil {
			return err
		}
	}
	return nil
}

// equalizeAll copies keys along their routes, to all targets at once.
func (mv *move) equalizeAll(ctx context.Context, groups map[route][][]byte, t tempo) error {
	if t != small { // The targets share the sources, and this process's memory.
		targets := map[string]bool{}
		for way := range groups {
			targets[way.to] = true
		}
		t.atOnce = max(t.atOnce/max(len(targets), 1), 1)
	}
	return mv.eachTarget(ctx, func(ctx context.Context, w *writer) error {
		var strays []stray
		for _, source := range mv.sources {
			strays = append(strays, straysOf(groups[route{source.Name, w.Name}], source)...)
		}
		return mv.equalize(ctx, w, strays, t)
	})
}

// dropOrphans deletes the strays on a target that their sources do not have. On a
// joining member it also deletes keys that are not to move there.
func (mv *move) dropOrphans(ctx context.Context, w *writer) error {
	if err := w.guarded.Settle(ctx); err != nil { // A late copy could follow the scan.
		return err
	}
	joining := w.joining()
	return w.scan(ctx, firstKey, func(keys [][]byte) error {
		for way, keys := range mv.routes.group(keys, func(r route) bool { return joining || r.from != w.Name && r.to == w.Name }) {
			var source *Member
			if way.to == w.Name {
				source = mv.members[way.from]
				originals, err := source.get(ctx, keys, true)
				if err != nil {
					return err
				}
				orphans := keys[:0]
				for i, kv := range originals {
					if kv == nil {
						orphans = append(orphans, keys[i])
					}
				}
				keys = orphans
			}
			if err := mv.equalize(ctx, w, straysOf(keys, source), unpaced); err != nil {
				return err
			}
		}
		return mv.keepUp(ctx)
	})
}

// verifyAndSwitch compares both sides while it follows the sources, and commits
// the switch. A key that changes after its comparison is copied again.
func (mv *move) verifyAndSwitch(ctx context.Context) (err error) {
	if mv.follower, err = follow(ctx, mv.sources, mv.routes); err != nil {
		return err
	}
	defer mv.follower.stop()
	for _, w := range mv.targets {
		if w.joining() {
			if err := mv.view.Witness(ctx, w.Name, w.guarded.Revision()); err != nil {
				return err
			}
			w.compactor = newCompactor(mv.follower.stopper, w.Member, mv.Logger) //nolint:contextcheck // the stopper's context derives from ctx
		}
	}
	mv.progress.begin(PhaseVerifying, 0)
	if err := mv.pass(ctx, format.MoveRecord{}); err != nil {
		return err
	}
	for _, w := range mv.targets {
		if err := mv.dropOrphans(ctx, w); err != nil {
			return err
		}
	}
	if err := mv.copyAllLeases(ctx); err != nil {
		return err
	}
	return mv.commit(ctx, mv.view, step{next: switched, prepare: mv.awaitProcesses, frozen: mv.catchUp})
}
