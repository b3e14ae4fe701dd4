//go:build linux

package throttle

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strconv"
	"time"

	"golang.org/x/sys/unix"
)

// A group's name has the ID of the process that made it, and the etcd's name.
const groupPrefix = "metaetcd-bench-"

const mountPoint = "/sys/fs/cgroup"

// ErrUnavailable says why etcds cannot be throttled here.
var ErrUnavailable = errors.New("etcds cannot be throttled here")

// groups are the control groups that this process has made in one controller.
type groups struct {
	root string            // where the controller is mounted
	dirs map[string]string // by etcd
	v2   bool
}

// controller describes a kind of limit in both versions of cgroups.
type controller struct {
	v1Name, v1File string
	// v2Enable is what cgroup.subtree_control needs for groups to have v2File.
	v2Enable, v2File string
}

// newGroups checks that this process may make groups that have a controller's file.
// With cgroup v2, it enables the controller below the root, and leaves it enabled.
func newGroups(c controller) (*groups, error) {
	g := &groups{root: filepath.Join(mountPoint, c.v1Name), dirs: map[string]string{}}
	file := c.v1File
	if _, err := os.Stat(filepath.Join(mountPoint, "cgroup.controllers")); err == nil {
		g.root = mountPoint
		g.v2 = true
		file = c.v2File
		if err := write(g.root, "cgroup.subtree_control", c.v2Enable); err != nil {
			return nil, fmt.Errorf("%w: enable %s: %w", ErrUnavailable, c.v2Enable, err)
		}
	}
	g.sweep()
	probe, err := g.add("probe")
	if err == nil {
		_, err = os.Stat(filepath.Join(probe, file))
	}
	if err := errors.Join(err, g.Remove()); err != nil {
		return nil, fmt.Errorf("%w: %w", ErrUnavailable, err)
	}
	return g, nil
}

// sweep removes the groups of runs that were killed.
func (g *groups) sweep() {
	left, _ := filepath.Glob(filepath.Join(g.root, groupPrefix+"*"))
	for _, dir := range left {
		var pid int
		if _, err := fmt.Sscanf(filepath.Base(dir), groupPrefix+"%d-", &pid); err != nil {
			continue
		}
		if _, err := os.Stat(fmt.Sprint("/proc/", pid)); errors.Is(err, os.ErrNotExist) {
			_ = os.Remove(dir)
		}
	}
}

// add makes the group of one etcd and returns its directory.
func (g *groups) add(name string) (string, error) {
	dir := filepath.Join(g.root, fmt.Sprintf("%s%d-%s", groupPrefix, os.Getpid(), name))
	if err := os.Mkdir(dir, 0o755); err != nil {
		return "", err
	}
	g.dirs[name] = dir
	return dir, nil
}

// each calls f with the directory of every group.
func (g *groups) each(f func(dir string) error) error {
	var errs []error
	for _, dir := range g.dirs {
		errs = append(errs, f(dir))
	}
	return errors.Join(errs...)
}

// write sets one file of a group.
func write(dir, file, value string) error {
	return os.WriteFile(filepath.Join(dir, file), []byte(value), 0)
}

// Remove removes the groups, whose processes have ended. The kernel may need a
// moment to see that.
func (g *groups) Remove() error {
	var errs []error
	for name, dir := range g.dirs {
		err := os.Remove(dir)
		for deadline := time.Now().Add(5 * time.Second); errors.Is(err, unix.EBUSY) && time.Now().Before(deadline); err = os.Remove(dir) {
			time.Sleep(10 * time.Millisecond)
		}
		errs = append(errs, err)
		delete(g.dirs, name)
	}
	return errors.Join(errs...)
}

// Move puts a running process into the group with the given directory.
func Move(pid int, dir string) error { return write(dir, "cgroup.procs", strconv.Itoa(pid)) }
