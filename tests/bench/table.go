package main

import (
	"errors"
	"fmt"
	"os"
	"runtime"
	"time"

	"go.etcd.io/etcd/api/v3/version"
	"go.etcd.io/etcd/client/pkg/v3/fileutil"

	"github.com/metaetcd/metaetcd/tests/internal/floor"
	"github.com/metaetcd/metaetcd/tests/internal/load"
	"github.com/metaetcd/metaetcd/tests/internal/rig"
)

// table prints the comparison, and records its ratios.
type table struct {
	rig.Table
	sheet *floor.Sheet
}

func (t *table) row(test test, sides pair[load.Rounds]) {
	ratios := sides[meta].Ratios(sides[plain], test.compare.of)
	if len(ratios) > 0 {
		t.sheet.Add(test.name+", "+test.compare.name+" × one etcd", load.Median(ratios), test.floor)
	}
	t.Print(rig.Row{
		Name: test.name, Plain: rig.Columns(sides[plain]), Meta: rig.Columns(sides[meta]),
		Ratios: ratios, Of: test.compare.name,
	})
}

func (t *table) allocRow(name string, f floor.Floor, order []side, results pair[allocation]) {
	var sides pair[string]
	for _, s := range order {
		sides[s] = fmt.Sprintf("%.0f objects, %.0f bytes", results[s].objects, results[s].bytes)
	}
	t.countRow(name, f, sides, results[meta].objects/results[plain].objects)
}

func (t *table) bytesRow(name string, f floor.Floor, order []side, bytes pair[float64]) {
	var sides pair[string]
	for _, s := range order {
		sides[s] = fmt.Sprintf("%.0f bytes", bytes[s])
	}
	t.countRow(name, f, sides, bytes[meta]/bytes[plain])
}

// countRow prints a count for each side that has run, and their ratio if both have.
func (t *table) countRow(name string, f floor.Floor, sides pair[string], ratio float64) {
	row := rig.Row{Name: name, Plain: sides[plain], Meta: sides[meta]}
	if row.Plain != "" && row.Meta != "" {
		row.Ratios = []float64{ratio}
		t.sheet.Add(name+", × one etcd", ratio, f)
	}
	t.Print(row)
}

func (t *table) clockRow(name string, rounds []clockRound) {
	var stamps, allocations, costs []float64
	for _, r := range rounds {
		stamps, allocations, costs = append(stamps, r.stamps), append(allocations, r.allocations), append(costs, r.cost)
	}
	t.Print(rig.Row{Name: name, Plain: fmt.Sprintf("%.0f stamps in %.0f allocations per s, each %s of the coordinator's CPU time",
		load.Median(stamps), load.Median(allocations), rig.Short(time.Duration(load.Median(costs))))})
}

// printMachine prints the hardware and the settings of the run.
func printMachine(o *options) error {
	sync, err := syncTime(o.Layout.Dir)
	if err != nil {
		return err
	}
	how := "all in one process"
	if o.Procs {
		how = "every etcd a process of its own"
	}
	fmt.Printf("%d processors, %s, etcd %s, fdatasync %s; %d members, %s; %d-byte values, %d rounds of %s\n\n",
		runtime.NumCPU(), runtime.Version(), version.Version, sync.Round(time.Microsecond), o.Members, how, valueSize, o.Rounds, o.Duration)
	return nil
}

// syncTime measures how long the disk takes to sync a small overwrite.
func syncTime(dir string) (_ time.Duration, err error) {
	const writes, size = 200, 2048
	f, err := os.CreateTemp(dir, "metaetcd-bench-")
	if err != nil {
		return 0, err
	}
	defer func() { err = errors.Join(err, f.Close(), os.Remove(f.Name())) }()
	buf := make([]byte, size)
	if _, err := f.Write(buf); err != nil {
		return 0, err
	}
	if err := f.Sync(); err != nil {
		return 0, err
	}
	start := time.Now()
	for range writes {
		if _, err := f.WriteAt(buf, 0); err != nil {
			return 0, err
		}
		if err := fileutil.Fdatasync(f); err != nil {
			return 0, err
		}
	}
	return time.Since(start) / writes, nil
}
