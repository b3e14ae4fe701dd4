//go:build linux

package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"time"

	"github.com/metaetcd/metaetcd/tests/internal/floor"
	"github.com/metaetcd/metaetcd/tests/internal/load"
	"github.com/metaetcd/metaetcd/tests/internal/throttle"
	"github.com/metaetcd/metaetcd/tests/kubernetes/controlplane"
)

// lightPause is the time between the requests of a writer at light load. Each
// API server then has one writer.
const lightPause = 20 * time.Millisecond

// A request of the second load writes twice the bytes. With all writers, those
// that wait for a single etcd would run into its request timeout.
var loads = []struct {
	name    string
	mix     controlplane.Mix
	divisor int // of the number of writers
	// floors are those of the members' rate, as a multiple of each other store's.
	floors map[string]floor.Floor
}{
	{"mixed", controlplane.Mixed, 1, map[string]floor.Floor{oneEtcd: floor.AtLeast(2.4), overrides: floor.AtLeast(1.3)}},
	{"mostly pods", controlplane.MostlyPods, 2, map[string]floor.Floor{oneEtcd: floor.AtLeast(2), overrides: floor.AtLeast(2)}},
}

// result holds the measurements of one store.
type result struct {
	store string
	light *sample
	heavy []*sample // by index in loads
}

// sample is what happened during one measurement.
type sample struct {
	*controlplane.Stats
	elapsed time.Duration
	cpu     float64          // busy processors, on average
	written map[string]int64 // bytes, by etcd
}

func (s *sample) rate() float64 { return float64(s.All().Count()) / s.elapsed.Seconds() }

// run holds the processes of one store.
type run struct {
	*options
	dir, logs string
	disks     *throttle.Disks
	plane     *controlplane.Plane
	load      *controlplane.Load
	cleanups  []func() error
}

func (r *run) atEnd(cleanup func() error) { r.cleanups = append(r.cleanups, cleanup) }

// end stops what the run has started, and removes its files.
func (r *run) end() (err error) {
	for _, cleanup := range slices.Backward(r.cleanups) {
		err = errors.Join(err, cleanup())
	}
	return err
}

func (o *options) measure(ctx context.Context, s store, disks *throttle.Disks) (_ *result, err error) {
	r := &run{options: o, disks: disks}
	defer func() { err = errors.Join(err, r.end()) }()
	if err := r.start(ctx, s); err != nil {
		return nil, err
	}
	if r.load, err = r.plane.NewLoad(ctx, r.writers, r.namespaces); err != nil {
		return nil, err
	}
	res := &result{store: s.name}
	if o.floods {
		return res, r.flood(ctx, s.name)
	}
	if res.light, err = r.apply(ctx, controlplane.Mixed, servers, lightPause, throttle.Limits{}, o.light/4, o.light); err != nil {
		return nil, err
	}
	for _, l := range loads {
		heavy, err := r.apply(ctx, l.mix, o.writers/l.divisor, 0, o.limits, o.warmup, o.duration)
		if err != nil {
			return nil, err
		}
		res.heavy = append(res.heavy, heavy)
	}
	return res, nil
}

// start starts the store and the API servers. The disks have no limits yet.
func (r *run) start(ctx context.Context, s store) (err error) {
	r.atEnd(r.disks.Remove)
	if r.dir, err = os.MkdirTemp("", "metaetcd-bench-"); err != nil {
		return err
	}
	r.atEnd(func() error { return os.RemoveAll(r.dir) })
	if r.logs = r.dir; r.keepLogs != "" {
		r.logs = filepath.Join(r.keepLogs, s.name)
	}
	if err := os.MkdirAll(r.logs, 0o700); err != nil {
		return err
	}
	flags, err := s.start(r, ctx)
	if err != nil {
		return err
	}
	plane, err := controlplane.New(r.dir, r.logs, servers)
	if err != nil {
		return err
	}
	r.atEnd(func() error { plane.Kill(); return nil })
	if err := plane.Start(ctx, func(i int) []string { return append([]string{r.apiserver}, flags(i)...) }); err != nil {
		return err
	}
	r.plane = plane
	return nil
}

// apply runs a load under limits, and measures it after the warmup.
func (r *run) apply(ctx context.Context, mix controlplane.Mix, writers int, pause time.Duration, limits throttle.Limits, warmup, d time.Duration) (_ *sample, err error) {
	stop := r.load.Start(ctx, mix, writers, pause)
	defer func() {
		err = errors.Join(err, r.disks.Lift())
		stop()
	}()
	if err := errors.Join(r.disks.Limit(limits), sleep(ctx, warmup)); err != nil {
		return nil, err
	}
	before, err := r.disks.Written()
	if err != nil {
		return nil, err
	}
	r.load.Reset()
	began, cpu := time.Now(), load.StartCPU()
	if err := sleep(ctx, d); err != nil {
		return nil, err
	}
	s := &sample{Stats: r.load.Stats(), elapsed: time.Since(began), cpu: cpu.Busy()}
	if s.written, err = r.disks.Written(); err != nil {
		return nil, err
	}
	for name := range s.written {
		s.written[name] -= before[name]
	}
	if s.All().Count() == 0 {
		return nil, errors.Join(fmt.Errorf("no request succeeded in %s", d), s.FirstError)
	}
	return s, nil
}

func sleep(ctx context.Context, d time.Duration) error {
	select {
	case <-time.After(d):
		return nil
	case <-ctx.Done():
		return ctx.Err()
	}
}
