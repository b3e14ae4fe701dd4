// Command fleet measures the store of a very large Kubernetes cluster: 130,000
// node leases beside a million other objects.
//
// It fills one plain etcd and then a meta cluster, whose first member holds the
// leases while two others share the objects by namespace. On each, it starts new
// processes, lists all objects, and lets three processes watch the leases and
// renew them as fast as they can. Two more processes then join, which only
// watch: one the leases, and one the unchanging objects.
//
// It needs Linux for the processor times, and 6 GB of disk.
//
//	make bench NAME=fleet
//	make bench NAME=fleet BENCH='-objects 50000 -leases 13000 -side meta -profile /tmp'
package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"os"
	"runtime"
	"time"

	"github.com/metaetcd/metaetcd"
	"github.com/metaetcd/metaetcd/tests/internal/floor"
	"github.com/metaetcd/metaetcd/tests/internal/rig"
)

type options struct {
	sheet *floor.Sheet

	leases, objects    int
	processes, writers int
	duration           time.Duration
	logBytes           int64
	side, profiles     string
	layout             rig.Layout
}

var roles = map[string]rig.Role{roleProcess: processRole, roleStarter: starterRole}

func main() { rig.Main(roles, fleet) }

func parse(args []string) (*options, error) {
	members := rig.MemberNames(3)
	o := &options{layout: rig.Layout{Start: rig.Process, Placement: []metaetcd.Rule{
		{Members: members[:1]},
		{Prefix: objectPrefix, Members: members[1:], Segments: 4},
	}}}
	fs := flag.NewFlagSet("fleet", flag.ContinueOnError)
	fs.IntVar(&o.leases, "leases", 130_000, "node leases of 450 bytes")
	fs.IntVar(&o.objects, "objects", 1_000_000, "other objects of 1 KiB")
	fs.IntVar(&o.processes, "processes", 3, "processes that renew leases")
	fs.IntVar(&o.writers, "writers", 128, "concurrent renewals in each process")
	fs.DurationVar(&o.duration, "duration", 10*time.Second, "time of each measurement")
	fs.Int64Var(&o.logBytes, "log-bytes", 0, "Config.LogBytes; 0: the default")
	fs.StringVar(&o.side, "side", "", "measure only `plain` or meta")
	fs.StringVar(&o.profiles, "profile", "", "write a CPU profile of each process on the meta cluster into this `directory`")
	o.layout.Flags(fs)
	if err := rig.ParseArgs(fs, args); err != nil {
		return nil, err
	}
	o.sheet = floor.NewSheet(fs)
	switch {
	case o.processes < 1 || o.writers < 1 || o.objects < 1 || o.duration <= 0:
		return nil, errors.New("-processes, -writers, -objects and -duration must be positive")
	case o.leases < o.processes*o.writers:
		return nil, errors.New("-leases must give each writer a lease")
	case o.side != "" && o.side != rig.Plain && o.side != rig.Meta:
		return nil, errors.New("-side must be plain or meta")
	}
	return o, nil
}

func fleet(ctx context.Context, args []string) error {
	o, err := parse(args)
	if err != nil {
		return err
	}
	fmt.Printf("%d processors; %d leases and %d objects; %d processes with %d writers each\n",
		runtime.NumCPU(), o.leases, o.objects, o.processes, o.writers)
	results := map[string]*result{}
	for _, side := range []string{rig.Plain, rig.Meta} {
		if o.side != "" && o.side != side {
			continue
		}
		if results[side], err = o.run(ctx, side); err != nil {
			return fmt.Errorf("%s: %w", side, err)
		}
	}
	if err := printResults(results[rig.Plain], results[rig.Meta], o.sheet); err != nil {
		return err
	}
	return o.sheet.Judge(os.Stdout)
}
