//go:build linux

package throttle

import (
	"errors"
	"fmt"
	"time"
)

const (
	periodFile = "cpu.cfs_period_us"
	quotaFile  = "cpu.cfs_quota_us"
	cpuMaxFile = "cpu.max" // replaces both in cgroup v2

	// Period is how often a group's quota is renewed. It is short, so that an
	// etcd which has used its quota is slow, and does not seem to hang.
	Period = 10 * time.Millisecond
	// MinCores is the smallest quota that the kernel accepts: 1 ms per period.
	MinCores = 0.1
)

// Processors makes control groups that limit processor time.
type Processors struct{ *groups }

// NewProcessors prepares control groups. It fails with ErrUnavailable where
// there are none.
func NewProcessors() (*Processors, error) {
	g, err := newGroups(controller{v1Name: "cpu", v1File: quotaFile, v2Enable: "+cpu", v2File: cpuMaxFile})
	if err != nil {
		return nil, err
	}
	return &Processors{g}, nil
}

// Group makes the control group of one etcd and returns its directory. The
// group has no quota until the next call of Limit.
func (p *Processors) Group(name string) (string, error) { return p.add(name) }

// Limit gives each existing group a quota of the given number of cores.
func (p *Processors) Limit(cores float64) error {
	period := Period.Microseconds()
	quota := fmt.Sprintf("%.0f", cores*float64(period))
	return p.each(func(dir string) error {
		if p.v2 {
			return write(dir, cpuMaxFile, fmt.Sprintf("%s %d", quota, period))
		}
		return errors.Join(write(dir, periodFile, fmt.Sprint(period)), write(dir, quotaFile, quota))
	})
}

// Lift ends the quotas, so that etcds stop quickly.
func (p *Processors) Lift() error {
	return p.each(func(dir string) error {
		if p.v2 {
			return write(dir, cpuMaxFile, "max")
		}
		return write(dir, quotaFile, "-1")
	})
}
