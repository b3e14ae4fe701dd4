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

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/metaetcd/metaetcd"
	"github.com/metaetcd/metaetcd/internal/syncutil"
	"github.com/metaetcd/metaetcd/tests/internal/floor"
	"github.com/metaetcd/metaetcd/tests/internal/load"
	"github.com/metaetcd/metaetcd/tests/internal/rig"
)

const (
	// The limits of docs/operations/configure.md, in MB.
	runMemory    = 512
	memberGrowth = 500

	failing = members - 1 // the member that goes down
)

// outage is a meta cluster with a run, whose last member can be suspended.
type outage struct {
	*options
	name    string
	cluster *rig.Cluster
	side    *rig.Side
	dir     string
	running *command // nil if no run is started
}

// keyOn returns a key of a member of a pinned layout.
func keyOn(member, i int) string { return fmt.Sprintf("/%s/%08d", rig.MemberNames(members)[member], i) }

// pinned returns the layout in which each member has the keys below its name.
func (o *options) pinned() rig.Layout {
	layout := o.layout
	for _, name := range rig.MemberNames(members) {
		layout.Placement = append(layout.Placement, metaetcd.Rule{Prefix: "/" + name + "/", Members: []string{name}})
	}
	return layout
}

// fill writes n keys to each of the first members of a pinned layout.
func fill(ctx context.Context, kv clientv3.KV, members, n int) error {
	return load.Each(ctx, 2*members, members*n/keysPerTxn, func(ctx context.Context, txn int) error {
		puts := make([]clientv3.Op, keysPerTxn)
		for i := range puts {
			puts[i] = clientv3.OpPut(keyOn(txn%members, txn/members*keysPerTxn+i), value())
		}
		_, err := kv.Txn(ctx).Then(puts...).Commit()
		return err
	})
}

func (o *options) withOutage(ctx context.Context, name string, measure func(*outage) error) (err error) {
	work, err := os.MkdirTemp(o.work, "outage-")
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, os.RemoveAll(work)) }()
	s := &outage{options: o, name: name, dir: filepath.Join(work, "backup")}
	layout := o.pinned()
	// etcd keeps up to 15,000 Raft entries in memory, with or without a backup. They would
	// hide what the run costs a member.
	layout.EtcdFlags = []string{"--snapshot-count=200", "--snapshot-catchup-entries=100"}
	if s.cluster, err = layout.Meta(members); err != nil {
		return err
	}
	defer func() { err = errors.Join(err, s.bringBack(), s.cluster.Stop()) }()
	if s.side, err = s.cluster.Open(ctx); err != nil {
		return err
	}
	defer func() { err = errors.Join(err, s.side.Close()) }()
	err = measure(s)
	if s.running != nil {
		err = errors.Join(err, s.running.stop())
	}
	return err
}

// flapping writes 3 MB/s beside 300 MB of data, while a member is down, and then flaps.
func (o *options) flapping(ctx context.Context) error {
	return o.withOutage(ctx, "300 MB and 3 MB/s", func(s *outage) error {
		if err := fill(ctx, s.side, members, 100_000_000/valueBytes); err != nil {
			return err
		}
		if err := s.startRun(ctx); err != nil {
			return err
		}
		var writing sync.WaitGroup
		defer writing.Wait()
		ctx, cancel := context.WithCancel(ctx)
		defer cancel()
		writing.Go(func() { s.writeSteadily(ctx) })
		if err := s.measureMembers("a member is down, and flaps", func() error { return s.flap(ctx) }); err != nil {
			return err
		}
		copies, _ := filepath.Glob(filepath.Join(s.dir, "partial", "*", "*.snapshot"))
		fmt.Printf("%s: the partial backup has %d copies\n", s.name, len(copies))
		return s.stopRun("with a member that is down, and flaps")
	})
}

func (s *outage) flap(ctx context.Context) error {
	if err := s.takeDown(ctx); err != nil {
		return err
	}
	if err := errors.Join(syncutil.Pause(ctx, 12*s.length), s.await(ctx, filepath.Join(s.dir, "partial"))); err != nil {
		return err
	}
	for range 4 {
		err := errors.Join(s.bringBack(), syncutil.Pause(ctx, s.length/2), s.takeDown(ctx), syncutil.Pause(ctx, 2*s.length))
		if err != nil {
			return err
		}
	}
	return errors.Join(s.bringBack(), s.await(ctx, s.dir))
}

// writeSteadily sends 3 MB/s to the healthy members until ctx ends.
func (s *outage) writeSteadily(ctx context.Context) {
	var puts sync.WaitGroup
	defer puts.Wait()
	tick := time.NewTicker(time.Second * backlogValueBytes / 3e6)
	defer tick.Stop()
	for i := 0; ctx.Err() == nil; i++ {
		<-tick.C
		puts.Go(func() {
			ctx, cancel := context.WithTimeout(ctx, 5*time.Second)
			defer cancel()
			_, _ = s.side.Put(ctx, keyOn(i%failing, i%backlogKeys), load.Value(backlogValueBytes)) // A lock may be in the way.
		})
	}
}

// takeDown suspends the member amid transactions that include the first member. That leaves
// writes in doubt, and usually a stranded lock.
func (s *outage) takeDown(ctx context.Context) error {
	var writers sync.WaitGroup
	defer writers.Wait()
	writing, cancel := context.WithTimeout(ctx, time.Second)
	defer cancel()
	for i := range 4 {
		writers.Go(func() {
			for writing.Err() == nil {
				_, _ = s.side.Txn(writing).Then(clientv3.OpPut(keyOn(failing, -i-1), ""), clientv3.OpPut(keyOn(0, -i-1), "")).Commit()
			}
		})
	}
	writers.Go(func() {
		for writing.Err() == nil {
			_, _ = s.side.Put(writing, keyOn(failing, 0), "")
		}
	})
	err := errors.Join(syncutil.Pause(ctx, 300*time.Millisecond), s.cluster.Member(failing).Freeze())
	<-writing.Done()
	return err
}

func (s *outage) bringBack() error { return s.cluster.Member(failing).Thaw() }

func (s *outage) startRun(ctx context.Context) (err error) {
	s.running, err = s.start(ctx, s.cluster.Target, "backup", "run", "--to", s.dir, "--partial-after=5s", "--dial-timeout=10s") // the default timeout
	if err != nil {
		return err
	}
	return s.await(ctx, s.dir)
}

func (s *outage) stopRun(when string) error {
	run := s.running
	s.running = nil
	err := run.stop()
	s.sheet.Add(fmt.Sprintf("%s: MB of backup run %s", s.name, when), float64(run.peak)/1e6, floor.AtMost(runMemory))
	return err
}

// await writes a key, and waits until the backup in dir can restore it.
func (s *outage) await(ctx context.Context, dir string) error {
	ctx, cancel := context.WithTimeout(ctx, 2*time.Minute)
	defer cancel()
	put, err := s.side.Put(ctx, keyOn(1, -1), "")
	for err == nil && restorable(dir) < put.Header.Revision {
		select {
		case <-s.running.done:
			return errors.Join(errors.New("the backup has ended"), s.running.err)
		case <-ctx.Done():
			return fmt.Errorf("waiting for %s: %w", dir, ctx.Err())
		case <-time.After(pollInterval):
		}
	}
	return err
}

// measureMembers reports the most that a member's memory grows during a step. It leaves out
// the mapped database, which the kernel can drop.
func (s *outage) measureMembers(step string, do func() error) error {
	read := func(member int) int64 {
		memory, _ := load.ProcessMemory(s.cluster.Member(member).PID) // A step fails if a member has ended.
		return memory.Anonymous
	}
	var before [members]int64
	for i := range before {
		before[i] = read(i)
	}
	began := time.Now()
	done := make(chan error, 1)
	go func() { done <- do() }()
	var growth int64
	for {
		for i := range before {
			growth = max(growth, read(i)-before[i])
		}
		select {
		case err := <-done:
			fmt.Printf("%s: %s in %.0f s; a member grew by %d MB\n", s.name, step, time.Since(began).Seconds(), growth/1e6)
			s.sheet.Add(fmt.Sprintf("%s: MB that a member grows while %s", s.name, step), float64(growth)/1e6, floor.AtMost(memberGrowth))
			return err
		case <-time.After(pollInterval):
		}
	}
}
