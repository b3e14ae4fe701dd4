//go:build unix

// Command migrate measures the downtime of `metaetcd import --follow`: the time from the
// signal to "clients can switch". The source has random values of 2 KiB, and leases whose
// TTLs all differ. It takes writes until the signal. Each etcd and the command run in
// their own processes.
//
//	make bench NAME=migrate
//	make bench NAME=migrate BENCH='-megabytes 200 -leases 100000'
package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"os"

	"github.com/metaetcd/metaetcd/tests/internal/floor"
	"github.com/metaetcd/metaetcd/tests/internal/rig"
	"github.com/metaetcd/metaetcd/tests/internal/served"
)

const (
	members            = 3
	maxDowntimeSeconds = 3
)

type options struct {
	leases int
	binary string
	layout rig.Layout
}

func main() { rig.Main(nil, measure) }

func measure(ctx context.Context, args []string) (err error) {
	o := &options{layout: rig.Layout{Start: rig.Process}}
	fs := flag.NewFlagSet("migrate", flag.ContinueOnError)
	megabytes := fs.String("megabytes", "200,2000", "sizes of the source's values, comma-separated")
	fs.IntVar(&o.leases, "leases", 10_000, "number of leases, each with one key")
	fs.StringVar(&o.binary, "metaetcd", "", "the command (default: build it)")
	o.layout.Flags(fs)
	if err := rig.ParseArgs(fs, args); err != nil {
		return err
	}
	sizes, err := rig.Numbers("-megabytes", *megabytes, 1)
	if err != nil {
		return err
	}
	if o.binary == "" {
		work, tempErr := os.MkdirTemp(o.layout.Dir, "metaetcd-bench-")
		if tempErr != nil {
			return tempErr
		}
		defer func() { err = errors.Join(err, os.RemoveAll(work)) }()
		if o.binary, err = served.Build(ctx, work); err != nil {
			return err
		}
	}
	sheet := floor.NewSheet(fs, "metaetcd")
	for _, size := range sizes {
		downtime, err := o.migrate(ctx, size)
		if err != nil {
			return fmt.Errorf("%d MB: %w", size, err)
		}
		name := fmt.Sprintf("cutover with %d MB and %d leases, s", size, o.leases)
		sheet.Add(name, downtime.Seconds(), floor.AtMost(maxDowntimeSeconds))
	}
	return sheet.Judge(os.Stdout)
}
