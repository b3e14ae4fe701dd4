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
	g, err := newGroups("cpu", periodFile, quotaFile)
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
	return p.each(func(dir string) error {
		return errors.Join(write(dir, periodFile, fmt.Sprint(period)), write(dir, quotaFile, fmt.Sprintf("%.0f", cores*float64(period))))
	})
}

// Lift ends the quotas, so that etcds stop quickly.
func (p *Processors) Lift() error {
	return p.each(func(dir string) error { return write(dir, quotaFile, "-1") })
}
