//go:build linux

package main

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"time"

	coordinationv1 "k8s.io/api/coordination/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/watch"

	"github.com/metaetcd/metaetcd/tests/internal/load"
	"github.com/metaetcd/metaetcd/tests/kubernetes/controlplane"
)

// floodPlacement gives the events one member, as overrides give them one etcd.
const floodPlacement = `placement:
  - {prefix: /registry/, members: [member-0]}
  - {prefix: /registry/events/, members: [member-1]}
`

// holdsEvents reports whether an etcd of that name takes the flood.
func holdsEvents(etcd string) bool { return etcd == "all" || etcd == "events" || etcd == "member-1" }

const (
	renewedNamespace = "renewed"
	renewedLeases    = 25
	renewInterval    = 500 * time.Millisecond
)

// renewals holds the latencies of lease renewals, from when each was due.
type renewals struct {
	from, until time.Time

	mu                  sync.Mutex
	responses, notified load.Hist
}

func (r *renewals) record(h *load.Hist, due time.Time) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if due.After(r.from) && due.Before(r.until) {
		h.Add(time.Since(due))
	}
}

// flood saturates the disk of the events, and prints how long the renewals of
// leases and their watch events take meanwhile.
func (r *run) flood(ctx context.Context, store string) error {
	if err := controlplane.CreateNamespace(ctx, r.plane.Servers[0].Client, renewedNamespace); err != nil {
		return err
	}
	renewing, stop := context.WithCancel(ctx)
	defer stop()
	times := &renewals{from: time.Now().Add(r.warmup)}
	times.until = times.from.Add(r.duration)
	var wg sync.WaitGroup
	errs := make([]error, renewedLeases+servers)
	for i := range renewedLeases {
		wg.Go(func() { errs[i] = r.renew(renewing, times, i) })
	}
	for i := range servers {
		wg.Go(func() { errs[renewedLeases+i] = r.watchRenewals(renewing, times, i) })
	}
	s, err := r.apply(ctx, controlplane.Mix{controlplane.Events: 100}, r.writers, 0, r.limits, r.warmup, r.duration)
	stop()
	wg.Wait()
	if err := errors.Join(append(errs, err)...); err != nil {
		return err
	}
	ms := func(h *load.Hist, q float64) float64 { return h.Quantile(q).Seconds() * 1000 }
	fmt.Printf("%-13s renewal p50 %.1f ms, p99 %.1f ms; its watch event p50 %.1f ms, p99 %.1f ms; %.0f events per s, cpu %.2f\n",
		store, ms(&times.responses, 0.5), ms(&times.responses, 0.99), ms(&times.notified, 0.5), ms(&times.notified, 0.99),
		s.rate(), s.cpu)
	return nil
}

// renew renews one lease on a schedule until ctx is done. The lease's renewal
// time is when the renewal was due.
func (r *run) renew(ctx context.Context, times *renewals, i int) error {
	leases := r.plane.Servers[i%servers].Client.CoordinationV1().Leases(renewedNamespace)
	lease := &coordinationv1.Lease{Name: fmt.Sprint("node-", i)}
	lease, err := leases.Create(ctx, lease, metav1.CreateOptions{})
	due := time.Now().Add(renewInterval * time.Duration(i) / renewedLeases)
	for ; err == nil && sleep(ctx, time.Until(due)) == nil; due = due.Add(renewInterval) {
		lease.Spec.RenewTime = &metav1.MicroTime{Time: due}
		lease, err = leases.Update(ctx, lease, metav1.UpdateOptions{})
		times.record(&times.responses, due)
	}
	if ctx.Err() == nil {
		return err
	}
	return nil
}

// watchRenewals watches the leases on one server until ctx is done.
func (r *run) watchRenewals(ctx context.Context, times *renewals, server int) error {
	w, err := r.plane.Servers[server].Client.CoordinationV1().Leases(renewedNamespace).Watch(ctx, metav1.ListOptions{})
	if err != nil {
		return err
	}
	defer w.Stop()
	for ev := range w.ResultChan() {
		if lease, ok := ev.Object.(*coordinationv1.Lease); ok && ev.Type == watch.Modified {
			times.record(&times.notified, lease.Spec.RenewTime.Time)
		}
	}
	if ctx.Err() != nil {
		return nil
	}
	return errors.New("the watch of the leases has ended")
}
