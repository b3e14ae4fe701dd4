//go:build linux

package main

import (
	"errors"
	"fmt"
	"io"
	"text/tabwriter"

	"github.com/metaetcd/metaetcd/tests/internal/floor"
)

func mb(bytes int64) float64 { return float64(bytes) / 1e6 }
func gb(bytes int64) float64 { return float64(bytes) / 1e9 }

// result returns nil if the operation has not been measured.
func (s *site) result(name string) *result {
	for _, r := range s.Results {
		if r.Name == name {
			return r
		}
	}
	return nil
}

func (r *result) allCPU() float64 { return (r.CPU + r.ServerCPU).Seconds() }

// cpuLimits compares each step's CPU time with what a plain etcd takes to write, or
// to list, all keys. The two run minutes apart, so the limits leave about half for noise.
var cpuLimits = []struct {
	step, base string
	atMost     float64
}{
	{"load", plainLoad, 1.4},
	{"add", plainLoad, 0.9},
	{"replace", plainLoad, 0.3},
	{"restore", plainLoad, 1.4},
	{"import", plainLoad, 1.4},
	{"list", plainList, 1.8},
	{"backup", plainList, 5},
	{"check", plainList, 6},
	{"save", plainList, 5},
}

// report prints the results of this run and the earlier ones, and judges them.
func (o *options) report(out io.Writer, tenth, all *site) error {
	for _, name := range []string{"list", "backup", "add", "replace", "check", "restore", "save", "import"} {
		r := all.result(name)
		if r == nil {
			continue
		}
		if name != "list" { // That is no command.
			o.sheet.Add(name+": memory of the command, MB", mb(r.Memory), floor.AtMost(512))
		}
		o.sheet.Add(name+": growth of a server's live heap, MB", mb(r.HeapGrowth), floor.AtMost(512))
		o.sheet.Add(name+": bytes read, × the data", float64(r.Read)/float64(all.Bytes), floor.AtMost(1.5))
	}
	for _, limit := range cpuLimits {
		if r, base := all.result(limit.step), all.result(limit.base); r != nil && base != nil {
			o.sheet.Add(limit.step+": CPU per key, × "+limit.base, r.allCPU()/base.allCPU(), floor.AtMost(limit.atMost))
		}
	}
	if r := all.result("add"); r != nil {
		o.sheet.Add("add: bytes read for a paged list, × those before", r.ListCost, floor.AtMost(2))
	}
	if r := all.result("replace"); r != nil {
		o.sheet.Add("replace: temporary space, × the member", float64(r.Temp)/float64(r.MemberBytes), floor.AtMost(2))
	}
	o.compareTimes("restore: time, × etcdutl's and etcd's start", all.result("restore"), all.result("etcdutl"), 5)
	o.compareTimes("import: time, × etcdutl's and etcd's start", all.result("import"), all.result("etcdutl"), 5)
	o.compareTimes("import: time with 3 slow disks, × that with 1", tenth.result(throttledName(3)), tenth.result(throttledName(1)), 0.6)
	return errors.Join(tenth.print(out), all.print(out), o.sheet.Judge(out))
}

func (o *options) compareTimes(name string, r, base *result, atMost float64) {
	if r != nil && base != nil {
		o.sheet.Add(name, r.Wall.Seconds()/base.Wall.Seconds(), floor.AtMost(atMost))
	}
}

func (s *site) print(out io.Writer) error {
	fmt.Fprintf(out, "\n%d keys, %.2f GB; the backup has %.2f GB, and the snapshot %.2f GB\n",
		s.Data, gb(s.Bytes), gb(diskUsage(s.path("backup"))), gb(diskUsage(s.path(snapshotFile))))
	w := tabwriter.NewWriter(out, 0, 0, 2, ' ', 0)
	fmt.Fprintln(w, "\t\tcommand:\t\t\tservers:\t\t\t\t\twriter:")
	fmt.Fprintln(w, "\ttime s\tCPU s\tmemory MB\ttemp GB\tCPU s\tmemory MB\theap +MB\tsent GB\tdisk GB\tlongest put s\tcompactions")
	for _, r := range s.Results {
		fmt.Fprintf(w, "%s\t%.1f\t%.1f\t%.0f\t%.2f\t%.1f\t%.0f\t%.0f\t%.2f\t%.2f\t%.2f\t%d\n",
			r.Name, r.Wall.Seconds(), r.CPU.Seconds(), mb(r.Memory), gb(r.Temp),
			r.ServerCPU.Seconds(), mb(r.ServerMemory), mb(r.HeapGrowth), gb(r.Read), gb(r.Disk), r.LongestPut.Seconds(), r.Compactions)
	}
	return w.Flush()
}
