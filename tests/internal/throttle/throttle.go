//go:build linux

package throttle

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"time"

	"golang.org/x/sys/unix"
)

// blkio is where cgroup v1's controller of block devices is mounted.
const blkio = "/sys/fs/cgroup/blkio"

const (
	bpsFile     = "blkio.throttle.write_bps_device"
	iopsFile    = "blkio.throttle.write_iops_device"
	servedFile  = "blkio.throttle.io_service_bytes"
	groupPrefix = "metaetcd-bench-"
)

// ErrUnavailable says why disks cannot be throttled here.
var ErrUnavailable = errors.New("disks cannot be throttled here")

// Limits are what each etcd's disk may write per second; 0: without limit.
type Limits struct{ Bytes, Operations int64 }

func (l Limits) String() string {
	var of []string
	if l.Bytes > 0 {
		of = append(of, fmt.Sprintf("%.2f MB/s", float64(l.Bytes)/1e6))
	}
	if l.Operations > 0 {
		of = append(of, fmt.Sprintf("%d operations/s", l.Operations))
	}
	if len(of) == 0 {
		return "nothing"
	}
	return strings.Join(of, " and ")
}

// Disks makes control groups that limit writes to one device.
type Disks struct {
	Device string // major:minor
	limits Limits
	groups map[string]string // directories by etcd
}

// New prepares control groups for etcds that write below dir. It fails with
// ErrUnavailable where there are none.
func New(dir string, l Limits) (*Disks, error) {
	for _, file := range []string{bpsFile, iopsFile, servedFile} {
		if _, err := os.Stat(filepath.Join(blkio, file)); err != nil {
			return nil, fmt.Errorf("%w: no cgroup v1 blkio controller: %w", ErrUnavailable, err)
		}
	}
	sweep()
	device, err := deviceOf(dir)
	if err != nil {
		return nil, err
	}
	t := &Disks{Device: device, limits: l, groups: map[string]string{}}
	if _, err := t.Group("probe"); err != nil {
		return nil, errors.Join(fmt.Errorf("%w: %w", ErrUnavailable, err), t.Remove())
	}
	return t, t.Remove()
}

// deviceOf is the disk that dir is on: limits belong to whole disks, not to partitions.
func deviceOf(dir string) (string, error) {
	var st unix.Stat_t
	if err := unix.Stat(dir, &st); err != nil {
		return "", fmt.Errorf("%s: %w", dir, err)
	}
	device := fmt.Sprintf("%d:%d", unix.Major(st.Dev), unix.Minor(st.Dev))
	path, err := filepath.EvalSymlinks(filepath.Join("/sys/dev/block", device))
	if err != nil {
		return "", fmt.Errorf("%w: %s is not on a disk: %w", ErrUnavailable, dir, err)
	}
	if _, err := os.Stat(filepath.Join(path, "partition")); errors.Is(err, fs.ErrNotExist) {
		return device, nil
	}
	whole, err := os.ReadFile(filepath.Join(filepath.Dir(path), "dev"))
	return strings.TrimSpace(string(whole)), err
}

// sweep removes the groups of runs that were killed. Groups in use cannot be removed.
func sweep() {
	left, _ := filepath.Glob(filepath.Join(blkio, groupPrefix+"*"))
	for _, dir := range left {
		_ = os.Remove(dir)
	}
}

// Group makes the control group of one etcd and returns its directory.
func (t *Disks) Group(name string) (string, error) {
	dir := filepath.Join(blkio, fmt.Sprintf("%s%d-%s", groupPrefix, os.Getpid(), name))
	if err := os.Mkdir(dir, 0o755); err != nil {
		return "", err
	}
	t.groups[name] = dir
	return dir, t.set(dir, t.limits)
}

func (t *Disks) set(dir string, l Limits) error {
	for file, limit := range map[string]int64{bpsFile: l.Bytes, iopsFile: l.Operations} {
		line := fmt.Sprintf("%s %d", t.Device, limit)
		if err := os.WriteFile(filepath.Join(dir, file), []byte(line), 0); err != nil {
			return err
		}
	}
	return nil
}

// Written is how many bytes each etcd has written to the device so far.
func (t *Disks) Written() (map[string]int64, error) {
	bytes := map[string]int64{}
	for name, dir := range t.groups {
		stat, err := os.ReadFile(filepath.Join(dir, servedFile))
		if err != nil {
			return nil, err
		}
		for line := range strings.Lines(string(stat)) {
			count, ok := strings.CutPrefix(strings.TrimSpace(line), t.Device+" Write ")
			if !ok {
				continue
			}
			if bytes[name], err = strconv.ParseInt(count, 10, 64); err != nil {
				return nil, err
			}
		}
	}
	return bytes, nil
}

// Lift ends the limits, so that etcds stop quickly.
func (t *Disks) Lift() error { return t.Limit(Limits{}) }

// Limit changes the limits of the existing groups.
func (t *Disks) Limit(l Limits) error {
	var errs []error
	for _, dir := range t.groups {
		errs = append(errs, t.set(dir, l))
	}
	return errors.Join(errs...)
}

// Remove removes the groups, whose processes have ended. The kernel may need a
// moment to see that.
func (t *Disks) Remove() error {
	var errs []error
	for name, dir := range t.groups {
		err := os.Remove(dir)
		for deadline := time.Now().Add(5 * time.Second); errors.Is(err, unix.EBUSY) && time.Now().Before(deadline); err = os.Remove(dir) {
			time.Sleep(10 * time.Millisecond)
		}
		errs = append(errs, err)
		delete(t.groups, name)
	}
	return errors.Join(errs...)
}
