//go:build linux

// Command tuning measures what two flags of etcd's backend gain and cost, on a plain
// etcd with an aged database. Each setting starts from a copy of the same data. It
// takes puts on a disk of 500 IOPS and then without a limit, and is killed while it
// writes. It needs Linux, root, cgroup v1 or v2, and strace.
//
//	make bench NAME=tuning
//	make bench NAME=tuning BENCH='-keys 1000000'
package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"os"
	"path/filepath"
	"time"

	"golang.org/x/sys/unix"

	"github.com/metaetcd/metaetcd/tests/internal/load"
	"github.com/metaetcd/metaetcd/tests/internal/rig"
	"github.com/metaetcd/metaetcd/tests/internal/throttle"
)

const (
	valueSize = 2 << 10
	// largeSize needs a run of free pages, which an aged database rarely has.
	largeSize = 64 << 10

	array    = "--backend-bbolt-freelist-type=array"
	interval = "--backend-batch-interval=1s"
)

var settings = []struct {
	name  string
	flags []string
}{{"default", nil}, {"array", []string{array}}, {"1s", []string{interval}}, {"both", []string{array, interval}}}

// bench holds what all settings share.
type bench struct {
	dir      string
	keys     []string
	duration time.Duration
}

func main() { rig.Main(nil, compare) }

func compare(ctx context.Context, args []string) (err error) {
	b := &bench{}
	fs := flag.NewFlagSet("tuning", flag.ContinueOnError)
	parent := fs.String("dir", os.TempDir(), "where etcd keeps its data: a disk")
	keys := fs.Int("keys", 60_000, "keys of 2 KiB")
	fs.DurationVar(&b.duration, "duration", 12*time.Second, "time of the measurement at 500 IOPS; the others take a third")
	if err := rig.ParseArgs(fs, args); err != nil {
		return err
	}
	if *keys < 1 || b.duration <= 0 {
		return errors.New("-keys and -duration must be positive")
	}
	for i := range *keys {
		b.keys = append(b.keys, fmt.Sprintf("/bench/%07d", i))
	}
	if b.dir, err = os.MkdirTemp(*parent, "metaetcd-tuning-"); err != nil {
		return err
	}
	defer func() { err = errors.Join(err, os.RemoveAll(b.dir)) }()
	if err := b.age(ctx); err != nil {
		return err
	}
	fmt.Printf("%-8s %18s %18s %18s %18s %10s\n", "", "500 IOPS", "no limit", "1 writer", "64 KiB values", "restart")
	for _, s := range settings {
		fmt.Printf("%-8s", s.name)
		if err := b.measure(ctx, s.flags); err != nil {
			return fmt.Errorf("%s: %w", s.name, err)
		}
	}
	return nil
}

func (b *bench) agedDir() string { return filepath.Join(b.dir, "aged") }

func (b *bench) age(ctx context.Context) error {
	e, err := start(ctx, rig.ServerConfig{Name: "plain", Dir: b.agedDir()})
	if err != nil {
		return err
	}
	return errors.Join(load.Age(ctx, e, b.keys, valueSize), e.stop())
}

// measure prints the row of one setting: puts per second and their p99 for each load,
// and the time from a start after a crash to the first read.
func (b *bench) measure(ctx context.Context, flags []string) (err error) {
	cfg := rig.ServerConfig{Name: "plain", Dir: filepath.Join(b.dir, "copy"), Flags: flags, SyncDelay: throttle.SSDSync}
	disks, err := throttle.New(b.dir, throttle.P10)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, disks.Remove(), os.RemoveAll(cfg.Dir)) }()
	if cfg.Cgroup, err = disks.Group("plain"); err != nil {
		return err
	}
	if err := os.CopyFS(cfg.Dir, os.DirFS(b.agedDir())); err != nil {
		return err
	}
	if err := evict(filepath.Join(cfg.Dir, "member", "snap", "db")); err != nil {
		return err
	}
	e, err := start(ctx, cfg)
	if err != nil {
		return err
	}
	err = errors.Join(
		e.print(ctx, b.keys, 600, valueSize, b.duration),
		disks.Lift(),
		e.print(ctx, b.keys, 600, valueSize, b.duration/3),
		e.print(ctx, b.keys, 1, valueSize, b.duration/3),
		e.print(ctx, b.keys, 16, largeSize, b.duration/3),
		disks.Limit(throttle.P10),
	)
	if err := errors.Join(err, e.crash(ctx, b.keys, b.duration/3)); err != nil {
		return err
	}
	return restart(ctx, cfg, e.acknowledged.Load())
}

// evict removes a file from the page cache. A copy leaves large folios there, and
// etcd's write of one page would then write a whole folio to the disk.
func evict(path string) error {
	unix.Sync()
	f, err := os.Open(path)
	if err != nil {
		return err
	}
	return errors.Join(unix.Fadvise(int(f.Fd()), 0, 0, unix.FADV_DONTNEED), f.Close())
}

// restart starts a crashed etcd, and checks that it has the last acknowledged revision.
func restart(ctx context.Context, cfg rig.ServerConfig, acknowledged int64) (err error) {
	began := time.Now()
	e, err := start(ctx, cfg)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, e.stop()) }()
	resp, err := e.Get(ctx, "/")
	if err != nil {
		return err
	}
	fmt.Printf(" %10s\n", time.Since(began).Round(100*time.Millisecond))
	if resp.Header.Revision < acknowledged {
		return fmt.Errorf("etcd acknowledged revision %d, and is at %d after the crash", acknowledged, resp.Header.Revision)
	}
	return nil
}
