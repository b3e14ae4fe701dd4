package reshard

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.uber.org/zap"

	"github.com/metaetcd/metaetcd/internal/clock"
	"github.com/metaetcd/metaetcd/internal/cluster/request"
	"github.com/metaetcd/metaetcd/internal/cluster/topology"
	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/log/history"
	"github.com/metaetcd/metaetcd/internal/syncutil"
)

const (
	// fewChanges is the number of changed keys that a freeze can always take on:
	// about one transaction.
	fewChanges = 100
	// maxFinalRound is the longest that catching up may take before a freeze, if
	// further rounds would not get shorter.
	maxFinalRound = clock.FreezeTimeout / 8
	// readyPollInterval is how often the mover asks whether all processes have
	// reached the new members.
	readyPollInterval = 100 * time.Millisecond
	// maxHintKey limits the key in a move record. A prefix of it serves as well.
	maxHintKey = 256
)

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
		if err := persist.Do(ctx, func(ctx context.Context) error { return topology.Join(ctx, mv.members[name].Member, v.TopologyRecord) }); err != nil {
			return from, err
		}
	}
	if mv.targets, from, err = claim(ctx, v, mv.members, next.Names()); err != nil {
		return from, err
	}
	if !mv.progress.expected() {
		flows, err := mv.survey(ctx, v, mv.members, next, sampled)
		if err != nil {
			return from, err
		}
		mv.progress.expect(flows.moving())
	}
	return from, mv.eachTarget(ctx, mv.createSlots)
}

func (mv *move) eachTarget(ctx context.Context, f func(ctx context.Context, w *writer) error) error {
	return syncutil.FanOut(ctx, len(mv.targets), func(ctx context.Context, i int) error { return f(ctx, mv.targets[i]) })
}

// createSlots creates the slot records that a target lacks for the next layout.
// Those that it has stay: a slot clock that is too high does no harm, since the
// next period's stamps are above it.
func (mv *move) createSlots(ctx context.Context, w *writer) error {
	key, end := format.SlotRange()
	resp, err := w.read(ctx, &pb.RangeRequest{Key: key, RangeEnd: end, KeysOnly: true})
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
			if err := mv.equalizeAll(ctx, groups, mv.paced); err != nil {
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
func (mv *move) equalizeAll(ctx context.Context, groups map[route][][]byte, done func(*writer) func(context.Context, Amount) error) error {
	return mv.eachTarget(ctx, func(ctx context.Context, w *writer) error {
		for _, source := range mv.sources {
			if err := mv.equalize(ctx, source, w, groups[route{source.Name, w.Name}], done(w)); err != nil {
				return err
			}
		}
		return nil
	})
}

// dropOrphans deletes the strays on a target that their sources do not have. On a
// joining member it also deletes keys that are not to move there.
func (mv *move) dropOrphans(ctx context.Context, w *writer) error {
	if err := w.ready(ctx); err != nil { // A late copy could follow the scan.
		return err
	}
	joining := mv.view.Layout().Number(w.Name) == 0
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
			if err := mv.equalize(ctx, source, w, keys, unpaced); err != nil {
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
	mv.progress.begin(PhaseVerifying, 0)
	if err := mv.pass(ctx, format.MoveRecord{}); err != nil {
		return err
	}
	for _, w := range mv.targets {
		if err := mv.dropOrphans(ctx, w); err != nil {
			return err
		}
	}
	return mv.commit(ctx, mv.view, step{next: switched, prepare: mv.prepareSwitch, frozen: mv.finish})
}

// keepUp copies the keys that are known to have changed, if the sources are
// followed. It then stores the progress, for operators.
func (mv *move) keepUp(ctx context.Context) error {
	if mv.follower == nil {
		return nil
	}
	if _, err := mv.copyChanges(ctx, nil); err != nil {
		return err
	}
	mv.targets[0].note(mv.progress.add(0))
	return mv.targets[0].persist(ctx)
}

// catchUp copies every key that has changed before the call, and returns their
// number.
func (mv *move) catchUp(ctx context.Context) (int, error) {
	revs, err := revisions(ctx, mv.sources)
	if err != nil {
		return 0, err
	}
	return mv.copyChanges(ctx, revs)
}

func (mv *move) copyChanges(ctx context.Context, revs []int64) (n int, err error) {
	for complete := false; !complete; {
		var keys [][]byte
		if keys, complete, err = mv.follower.take(ctx, revs); err != nil {
			return n, err
		}
		groups := mv.routes.group(keys, func(route) bool { return true })
		if err := mv.equalizeAll(ctx, groups, func(*writer) func(context.Context, Amount) error { return unpaced }); err != nil {
			mv.follower.putBack(keys)
			return n, err
		}
		n += len(keys)
	}
	return n, nil
}

// prepareSwitch waits until all processes have reached the new members, and until
// little is left to do in the freeze.
func (mv *move) prepareSwitch(ctx context.Context) error {
	for {
		unready, err := syncutil.Retry(ctx, persist, func(ctx context.Context) ([]string, error) { return mv.Host.Unready(ctx, mv.view.Version()) })
		if err != nil {
			return err
		}
		if mv.progress.waitFor(unready); len(unready) == 0 {
			break
		}
		if _, err = mv.copyChanges(ctx, nil); err == nil {
			err = syncutil.Pause(ctx, readyPollInterval)
		}
		if err != nil {
			return fmt.Errorf("metaetcd: the switch waits for %s: %w", strings.Join(unready, "; "), err)
		}
	}
	if err := mv.copyAuth(ctx); err != nil {
		return err
	}
	if err := mv.copyLeases(ctx, false); err != nil {
		return err
	}
	for before := -1; ; {
		began := time.Now()
		n, err := mv.catchUp(ctx)
		if err != nil || n <= fewChanges || 0 <= before && before <= n && time.Since(began) <= maxFinalRound {
			return err
		}
		before = n
	}
}

// finish makes the targets complete in the freeze.
func (mv *move) finish(ctx context.Context, epoch int64) error {
	for _, w := range mv.targets {
		w.freeze = epoch
	}
	defer func() {
		for _, w := range mv.targets {
			w.freeze = 0
		}
	}()
	if _, err := mv.catchUp(ctx); err != nil {
		return err
	}
	if err := mv.copyAuth(ctx); err != nil {
		return err
	}
	if err := mv.copyLeases(ctx, true); err != nil {
		return err
	}
	// This also proves that no other mover has written to a target.
	return mv.eachTarget(ctx, func(ctx context.Context, w *writer) error {
		if mv.view.Layout().Number(w.Name) != 0 {
			return w.persist(ctx)
		}
		return w.persist(ctx, request.Put(&pb.PutRequest{Key: []byte(format.KeyFence), Value: format.Pair(epoch, 0)}))
	})
}
