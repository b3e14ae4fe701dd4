package main

import (
	"context"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/metaetcd/metaetcd/tests/internal/load"
	"github.com/metaetcd/metaetcd/tests/internal/rig"
)

// watchAndUpdate is update by a process that also watches the keys of all
// processes, as an API server does.
func watchAndUpdate(ctx context.Context, s *rig.Side, workers int) (load.Op, error) {
	if err := discardEvents(ctx, s, updatePrefix); err != nil {
		return nil, err
	}
	return update(ctx, s, workers)
}

// getBesideWrites measures one reader in each process, while the given number of
// writers in all of them put other keys, or by chance the same.
func getBesideWrites(writers int) prepareFunc {
	return func(ctx context.Context, s *rig.Side) (round, error) {
		write, err := by(writers, put)(ctx, s)
		if err != nil {
			return nil, err
		}
		read, err := by(1+len(s.Others), get())(ctx, s)
		return func(ctx context.Context, d time.Duration) (gets *load.Result, err error) {
			g, ctx := errgroup.WithContext(ctx)
			g.Go(func() error {
				_, err := write(ctx, d)
				return err
			})
			g.Go(func() (err error) {
				gets, err = read(ctx, d)
				return err
			})
			err = g.Wait()
			return gets, err
		}, err
	}
}
