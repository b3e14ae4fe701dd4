//go:build linux

package main

import (
	"context"
	"errors"
	"fmt"
	"time"

	corev1 "k8s.io/api/core/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"

	"github.com/metaetcd/metaetcd/tests/internal/floor"
	"github.com/metaetcd/metaetcd/tests/internal/load"
	"github.com/metaetcd/metaetcd/tests/internal/throttle"
	"github.com/metaetcd/metaetcd/tests/kubernetes/controlplane"
)

const (
	listedNamespace = "listed"
	listedObjects   = 20
)

// listPaces are the pauses between one client's lists. A watch cache requests
// progress at once unless it has done so in the last 100 ms, so only frequent
// lists wait on etcd. Either pause is long enough for a write to another resource.
var listPaces = []struct {
	pause time.Duration
	floor floor.Floor // of the median latency, as a multiple of one etcd's
}{
	{pause: lightPause, floor: floor.AtMost(0.2)},
	{pause: 200 * time.Millisecond},
}

// compareLists compares the latency of consistent lists on one etcd and on the members.
func (o *options) compareLists(ctx context.Context, disks *throttle.Disks) error {
	fmt.Printf("consistent lists of %d ConfigMaps, beside writes to leases, pods and events; no limits\n\n", listedObjects)
	plain, err := o.measureLists(ctx, store{oneEtcd, (*run).startOneEtcd}, disks)
	if err != nil {
		return fmt.Errorf("%s: %w", oneEtcd, err)
	}
	meta, err := o.measureLists(ctx, store{fourMembers, (*run).startMembers}, disks)
	if err != nil {
		return fmt.Errorf("%s: %w", fourMembers, err)
	}
	fmt.Println()
	for i, pace := range listPaces {
		name := fmt.Sprintf("median latency with pauses of %s: %s × %s", pace.pause, fourMembers, oneEtcd)
		ratio := meta[i].Seconds() / plain[i].Seconds()
		fmt.Printf("%s: %.3f\n", name, ratio)
		o.sheet.Add(name, ratio, pace.floor)
	}
	return nil
}

// measureLists returns a store's median latency at each of listPaces.
func (o *options) measureLists(ctx context.Context, s store, disks *throttle.Disks) (medians []time.Duration, err error) {
	r := &run{options: o, disks: disks}
	defer func() { err = errors.Join(err, r.end()) }()
	if err := r.start(ctx, s); err != nil {
		return nil, err
	}
	if err := r.createListed(ctx); err != nil {
		return nil, err
	}
	if r.load, err = r.plane.NewLoad(ctx, servers, r.namespaces); err != nil {
		return nil, err
	}
	stop := r.load.Start(ctx, controlplane.Mixed, servers, lightPause)
	defer stop()
	if _, err := r.timeLists(ctx, lightPause, o.warmup); err != nil {
		return nil, err
	}
	for _, pace := range listPaces {
		r.load.Reset()
		latency, err := r.timeLists(ctx, pace.pause, o.duration)
		writes := r.load.Stats()
		if err := errors.Join(err, writes.FirstError); err != nil {
			return nil, err
		}
		fmt.Printf("%-13s pauses of %5s: %4d lists, p50 %5.1f ms, p99 %5.1f ms; %.0f writes per s\n", s.name, pace.pause, latency.Count(),
			latency.Quantile(0.5).Seconds()*1000, latency.Quantile(0.99).Seconds()*1000, float64(writes.All().Count())/o.duration.Seconds())
		medians = append(medians, latency.Quantile(0.5))
	}
	return medians, nil
}

func (r *run) createListed(ctx context.Context) error {
	client := r.plane.Servers[0].Client
	if err := controlplane.CreateNamespace(ctx, client, listedNamespace); err != nil {
		return err
	}
	for i := range listedObjects {
		object := &corev1.ConfigMap{Name: fmt.Sprint("object-", i)}
		if _, err := client.CoreV1().ConfigMaps(listedNamespace).Create(ctx, object, metav1.CreateOptions{}); err != nil {
			return err
		}
	}
	return nil
}

// timeLists lists on one server for the duration d, with a pause before each list.
func (r *run) timeLists(ctx context.Context, pause, d time.Duration) (*load.Hist, error) {
	configMaps := r.plane.Servers[0].Client.CoreV1().ConfigMaps(listedNamespace)
	latency := &load.Hist{}
	for end := time.Now().Add(d); time.Now().Before(end); {
		if err := sleep(ctx, pause); err != nil {
			return nil, err
		}
		began := time.Now()
		list, err := configMaps.List(ctx, metav1.ListOptions{})
		if err != nil {
			return nil, err
		}
		latency.Add(time.Since(began))
		if len(list.Items) != listedObjects {
			return nil, fmt.Errorf("listed %d of %d objects", len(list.Items), listedObjects)
		}
	}
	return latency, nil
}
