package main

import (
	"context"
	"slices"

	"github.com/metaetcd/metaetcd/tests/internal/floor"
	"github.com/metaetcd/metaetcd/tests/internal/load"
	"github.com/metaetcd/metaetcd/tests/internal/rig"
)

// test is one line of the table.
type test struct {
	name    string
	workers int
	// prepare returns the operation and a cleanup function.
	prepare func(ctx context.Context, s *side) (op load.Op, done func(), err error)
	floor   floor.Floor // of the rate, as a multiple of the plain etcd's
}

// compare measures a test on both sides in turn, after a warm-up round, and
// prints its row. A side may be nil.
func compare(ctx context.Context, o *options, t test, plain, meta *side) error {
	sides := slices.DeleteFunc([]*side{plain, meta}, func(s *side) bool { return s == nil })
	var ops []load.Op
	for _, s := range sides {
		op, done, err := t.prepare(ctx, s)
		if err != nil {
			return err
		}
		defer done()
		ops = append(ops, op)
	}
	measured, err := load.Alternate(len(ops), o.Rounds, func(i int) (*load.Result, error) {
		return load.Run(ctx, t.workers, o.Duration, ops[i])
	})
	if err != nil {
		return err
	}
	rounds := map[*side]load.Rounds{}
	for i, s := range sides {
		rounds[s] = measured[i]
	}
	ratios := rounds[meta].Ratios(rounds[plain], (*load.Result).Rate)
	if len(ratios) > 0 {
		o.sheet.Add(t.name+", × one etcd", load.Median(ratios), t.floor)
	}
	o.table.Print(rig.Row{Name: t.name, Plain: rig.Columns(rounds[plain]), Meta: rig.Columns(rounds[meta]), Ratios: ratios, Of: "rate"})
	return nil
}
