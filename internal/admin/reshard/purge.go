package reshard

import (
	"context"
	"slices"

	"go.uber.org/zap"

	"github.com/metaetcd/metaetcd/internal/admin/bulk"
	"github.com/metaetcd/metaetcd/internal/cluster/topology"
	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// purge deletes the strays on the members, and commits that none is left. Members
// that have left keep their keys, for reads of the past.
func (m *Mover) purge(ctx context.Context, v *View) error {
	other := *v.State().Other
	routes, err := newRouter(v.Layout(), other)
	if err != nil {
		return err
	}
	members, err := m.connect(ctx, v, v.Layout().Names())
	if err != nil {
		return err
	}
	ws, _, err := claim(ctx, v, members, v.Layout().Names())
	if err != nil {
		return err
	}
	eachPage := func(f func(w *writer, strays [][]byte) error) error {
		for _, w := range ws {
			if other.Number(w.Name) == 0 {
				continue // It has no strays.
			}
			err := w.scan(ctx, firstKey, func(keys [][]byte) error {
				return f(w, slices.DeleteFunc(keys, func(key []byte) bool {
					way := routes.of(key)
					return way.from == w.Name || way.to != w.Name
				}))
			})
			if err != nil {
				return err
			}
		}
		return nil
	}
	var total int64
	if err := eachPage(func(_ *writer, strays [][]byte) error { total += int64(len(strays)); return nil }); err != nil {
		return err
	}
	m.progress.beginPurge(total)
	err = eachPage(func(w *writer, strays [][]byte) error { return m.equalize(ctx, w, straysOf(strays, nil), paced) })
	if err != nil {
		return err
	}
	err = syncutil.FanOut(ctx, len(ws), func(ctx context.Context, i int) error {
		return ws[i].dropDanglingEntries(ctx)
	})
	if err != nil {
		return err
	}
	if err := m.awaitServing(ctx, v); err != nil {
		return err
	}
	return m.commit(ctx, v, step{next: finished})
}

// dismiss empties the members that were joining in an aborted move. Their failure
// is a common reason for the abort, so it only logs those that it cannot reach.
func (m *Mover) dismiss(ctx context.Context, v *View) {
	names := leaving(*v.State().Other, v.Layout())
	_ = syncutil.FanOutAll(len(names), func(i int) error {
		ctx, cancel := context.WithTimeout(ctx, preflightTimeout)
		defer cancel()
		joined, err := m.Host.Connect(ctx, v.TopologyRecord, names[i])
		if err == nil {
			err = bulk.Persist.Do(ctx, func(ctx context.Context) error {
				return topology.Dismiss(ctx, joined.Member, v.TopologyRecord)
			})
		}
		if err != nil {
			m.Logger.Warn("could not empty a member that was joining; delete its data, or add it again",
				zap.String("member", names[i]), zap.Error(err))
		}
		return nil
	})
}
