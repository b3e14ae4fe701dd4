//go:build linux

package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"slices"
	"sync"
	"time"

	"github.com/metaetcd/metaetcd/internal/testutil/seed"
	"github.com/metaetcd/metaetcd/tests/internal/floor"
	"github.com/metaetcd/metaetcd/tests/internal/load"
	"github.com/metaetcd/metaetcd/tests/internal/rig"
)

const (
	processes = 3
	writers   = 48 // in all
	hotKeys   = 5000
)

// random has a fixed seed, so that runs can be compared.
var random = seed.New(1)

// site is a meta cluster and its writing processes.
type site struct {
	*rig.Cluster
	sides []*rig.Side
}

// withSite calls f with a new site, whose members add commit to each commit.
func (o *options) withSite(ctx context.Context, commit time.Duration, f func(*site) error) (err error) {
	layout := o.layout
	layout.Start = func(cfg rig.ServerConfig) (*rig.Server, error) {
		if slices.Contains(rig.MemberNames(members), cfg.Name) {
			cfg.CommitDelay = commit
		}
		return rig.Process(cfg)
	}
	s := &site{}
	if s.Cluster, err = layout.Meta(members); err != nil {
		return err
	}
	defer func() {
		for _, side := range s.sides {
			err = errors.Join(err, side.Close())
		}
		err = errors.Join(err, s.Stop())
	}()
	for range processes {
		side, err := s.Open(ctx)
		if err != nil {
			return err
		}
		s.sides = append(s.sides, side)
	}
	return f(s)
}

func (s *site) put(ctx context.Context, writer int) (revision int64, err error) {
	resp, err := s.sides[writer%processes].Put(ctx, fmt.Sprintf("/%d/hot", random.IntN(hotKeys)), value())
	if err != nil {
		return 0, err
	}
	return resp.Header.Revision, nil
}

// age compares the backup's files with the writes as they are acknowledged.
func (o *options) age(ctx context.Context) error {
	return o.withSite(ctx, 0, func(s *site) error {
		backup, dir, err := o.startBackup(ctx, s.Target)
		if err != nil {
			return err
		}
		var acknowledged sync.Map // times, by revision
		start, n, written := time.Now(), int(4*o.length.Seconds()*float64(o.rate)), make(chan error, 1)
		go func() {
			written <- load.Each(ctx, 4*writers, n, func(ctx context.Context, i int) error {
				time.Sleep(time.Until(start.Add(time.Duration(i) * time.Second / time.Duration(o.rate))))
				revision, err := s.put(ctx, i)
				acknowledged.Store(revision, time.Now())
				return err
			})
		}()
		var worst time.Duration
		for {
			select {
			case err := <-written:
				rate := float64(n) / time.Since(start).Seconds()
				name := fmt.Sprintf("highest age of the newest durable write at %.0f writes per second, s", rate)
				o.sheet.Add(name, worst.Seconds(), floor.AtMost(5))
				return errors.Join(err, backup.stop())
			case <-time.After(pollInterval):
				worst = max(worst, time.Since(lastWrite(&acknowledged, newest(dir, "segment"), start)))
			}
		}
	})
}

// lastWrite returns when the last write up to a revision was acknowledged, or
// start if there is none.
func lastWrite(acknowledged *sync.Map, revision int64, start time.Time) time.Time {
	for ; revision > 0; revision-- {
		if at, ok := acknowledged.Load(revision); ok {
			return at.(time.Time)
		}
	}
	return start
}

// throughput measures the writers with and without a backup, in turns.
func (o *options) throughput(ctx context.Context) error {
	for _, commit := range slices.Compact([]time.Duration{o.commit, 0}) {
		err := o.withSite(ctx, commit, func(s *site) error {
			var ratios []float64
			for range o.rounds {
				without, err := o.write(ctx, s)
				if err != nil {
					return err
				}
				backup, dir, err := o.startBackup(ctx, s.Target)
				if err != nil {
					return err
				}
				with, err := o.write(ctx, s)
				if err := errors.Join(err, backup.stop(), os.RemoveAll(dir)); err != nil {
					return err
				}
				ratios = append(ratios, with.Rate()/without.Rate())
				fmt.Printf("  %.0f writes per second without (%.1f busy processors), %.0f with (%.1f); the backup took %s\n",
					without.Rate(), without.CPU, with.Rate(), with.CPU,
					(backup.cmd.ProcessState.UserTime() + backup.cmd.ProcessState.SystemTime()).Round(10*time.Millisecond))
			}
			slices.Sort(ratios)
			name := fmt.Sprintf("throughput with %s added to each commit, × without a backup", commit)
			o.sheet.Add(name, ratios[len(ratios)/2], floor.AtLeast(0.7))
			return nil
		})
		if err != nil {
			return err
		}
	}
	return nil
}

func (o *options) write(ctx context.Context, s *site) (*load.Result, error) {
	return load.Run(ctx, writers, o.length, func(ctx context.Context, writer int) error {
		_, err := s.put(ctx, writer)
		return err
	})
}
