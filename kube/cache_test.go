package kube_test

import (
	"context"
	"strconv"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	corev1 "k8s.io/api/core/v1"
	"k8s.io/apimachinery/pkg/api/meta"
	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/apimachinery/pkg/watch"
	"k8s.io/apiserver/pkg/storage"
	"k8s.io/apiserver/pkg/storage/feature"

	"github.com/metaetcd/metaetcd"
	"github.com/metaetcd/metaetcd/internal/testutil/tier"
	"github.com/metaetcd/metaetcd/kube"
	"github.com/metaetcd/metaetcd/metaetcdtest"
)

// TestSpreadResource uses a cached resource of which member-1 holds the objects
// that begin with b. member-0 holds the others, and the resource's prefix.
func TestSpreadResource(t *testing.T) {
	tier.Set(t, tier.CI)
	cluster := metaetcdtest.New(t, 2, metaetcdtest.WithUnsafeNoFsync(), metaetcdtest.WithPlacement(
		metaetcd.Rule{Members: []string{"member-0"}},
		metaetcd.Rule{Prefix: "/registry/jobs/b", Members: []string{"member-1"}},
	))
	other := cluster.Client(t) // another process
	etcd := newEtcdOptions()
	store, err := kube.Open(t.Context(), cluster.Config(), etcd)
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, store.Close()) })
	jobs := newAPIServer(t, store, etcd).resource(t, "jobs")
	require.Eventually(t, func() bool {
		return jobs.ReadinessCheck() == nil && feature.DefaultFeatureSupportChecker.Supports(storage.RequestWatchProgress)
	}, waitTimeout, pause)
	at := func(version string) storage.ListOptions {
		return storage.ListOptions{Recursive: true, Predicate: storage.Everything, ResourceVersion: version}
	}

	t.Run("a watch continues a list", func(t *testing.T) {
		ctx, cancel := context.WithTimeout(t.Context(), waitTimeout)
		defer cancel()
		require.NoError(t, create(ctx, jobs, "jobs", "a1", 0))
		require.NoError(t, create(ctx, jobs, "jobs", "b1", 0))
		var list corev1.ConfigMapList
		require.NoError(t, jobs.GetList(ctx, "/jobs/", at(""), &list))
		require.Len(t, list.Items, 2)

		names := []string{"b2", "a2", "b3"}
		for _, name := range names {
			require.NoError(t, create(ctx, jobs, "jobs", name, 0))
		}
		events, err := jobs.Watch(ctx, "/jobs/", at(list.ResourceVersion))
		require.NoError(t, err)
		defer events.Stop()
		for _, name := range names {
			event := <-events.ResultChan()
			require.Equal(t, watch.Added, event.Type)
			object, err := meta.Accessor(event.Object)
			require.NoError(t, err)
			require.Equal(t, name, object.GetName())
		}
	})
	t.Run("the cache reaches the current revision without asking", func(t *testing.T) {
		// The cache requests progress only while a read waits, and none does here.
		for range 3 {
			_, err := other.Put(t.Context(), "/registry/leases/node", "renewed")
			require.NoError(t, err)
			current, err := jobs.GetCurrentResourceVersion(t.Context())
			require.NoError(t, err)
			require.Eventually(t, func() bool {
				var list corev1.ConfigMapList
				return jobs.GetList(t.Context(), "/jobs/", at("0"), &list) == nil && list.ResourceVersion == strconv.FormatUint(current, 10)
			}, waitTimeout, pause)
		}
	})
	for i, name := range []string{"b4", "a4"} {
		unavailable := cluster.Members[i]
		t.Run("another member's object does not need "+unavailable.Name(), func(t *testing.T) {
			require.Eventually(t, func() bool {
				return jobs.GetList(t.Context(), "/jobs/", at(""), &corev1.ConfigMapList{}) == nil
			}, waitTimeout, pause, "all members are available")
			unavailable.Refuse()
			defer unavailable.Heal()
			useJob(t, jobs, name)
		})
	}
}

// useJob creates, updates, gets and deletes an object.
func useJob(t *testing.T, jobs storage.Interface, name string) {
	ctx, cancel := context.WithTimeout(t.Context(), waitTimeout)
	defer cancel()
	key := "/jobs/" + name
	require.NoError(t, create(ctx, jobs, "jobs", name, 0))
	update := func(object runtime.Object, _ storage.ResponseMeta) (runtime.Object, *uint64, error) {
		object.(*corev1.ConfigMap).Data = map[string]string{"state": "done"}
		return object, nil, nil
	}
	require.NoError(t, jobs.GuaranteedUpdate(ctx, key, &corev1.ConfigMap{}, false, nil, update, nil))
	var job corev1.ConfigMap
	began := time.Now()
	require.NoError(t, jobs.Get(ctx, key, storage.GetOptions{}, &job))
	t.Logf("the get took %s", time.Since(began))
	require.Equal(t, "done", job.Data["state"])
	require.NoError(t, jobs.Delete(ctx, key, &job, nil, storage.ValidateAllObjectFunc, nil, storage.DeleteOptions{}))
}
