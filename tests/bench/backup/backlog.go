//go:build linux

package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"sync"
	"time"

	"github.com/metaetcd/metaetcd/tests/internal/load"
)

const (
	// The backlog overwrites 32 MB of live data on one member.
	backlogKeys       = 2000
	backlogValueBytes = 16_000
)

// backlog lets a backup fall behind by each size, and measures how it catches up.
func (o *options) backlog(ctx context.Context) error {
	for _, megabytes := range o.backlogs {
		err := o.withOutage(ctx, fmt.Sprintf("backlog of %d MB", megabytes), func(s *outage) error { return s.fallBehind(ctx, megabytes) })
		if err != nil {
			return err
		}
	}
	return nil
}

// fallBehind writes a backlog while a member is down and the partial backup's target refuses
// files. The partial backup, the main one, and a restarted run then catch up in turn.
func (s *outage) fallBehind(ctx context.Context, megabytes int) error {
	if err := s.overwrite(ctx, backlogKeys); err != nil {
		return err
	}
	if err := s.startRun(ctx); err != nil {
		return err
	}
	stale := s.dir + "-stale"
	if err := os.CopyFS(stale, os.DirFS(s.dir)); err != nil {
		return err
	}
	if err := s.takeDown(ctx); err != nil {
		return err
	}
	partial := filepath.Join(s.dir, "partial")
	if err := s.await(ctx, partial); err != nil {
		return err
	}
	aside := s.dir + "-aside"
	if err := errors.Join(os.Rename(partial, aside), os.WriteFile(partial, nil, 0o600)); err != nil {
		return err
	}
	if err := s.overwrite(ctx, megabytes*1e6/backlogValueBytes); err != nil {
		return err
	}
	err := s.measureMembers("the partial backup catches up", func() error {
		return errors.Join(os.Remove(partial), os.Rename(aside, partial), s.await(ctx, partial))
	})
	if err != nil {
		return err
	}
	err = s.measureMembers("the main backup catches up", func() error {
		return errors.Join(s.bringBack(), s.await(ctx, s.dir))
	})
	if err := errors.Join(err, s.stopRun("through the outage")); err != nil {
		return err
	}
	s.dir = stale
	err = s.measureMembers("a restarted run catches up", func() error { return s.startRun(ctx) })
	if err != nil {
		return err
	}
	return s.stopRun("after a restart")
}

// overwrite puts n values on the first member. It skips the keys behind a stranded lock.
func (s *outage) overwrite(ctx context.Context, n int) error {
	var locked sync.Map
	return load.Each(ctx, 8, n, func(ctx context.Context, i int) error {
		for key := i % backlogKeys; ; key = (key + 1) % backlogKeys {
			if _, skip := locked.Load(key); skip {
				continue
			}
			limited, cancel := context.WithTimeout(ctx, 5*time.Second)
			_, err := s.side.Put(limited, keyOn(0, key), load.Value(backlogValueBytes))
			timedOut := limited.Err() != nil && ctx.Err() == nil
			cancel()
			if !timedOut {
				return err
			}
			locked.Store(key, true)
		}
	})
}
