package kube_test

import (
	"context"
	"fmt"
	"net/http"
	"regexp"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/spf13/pflag"
	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	corev1 "k8s.io/api/core/v1"
	apierrors "k8s.io/apimachinery/pkg/api/errors"
	"k8s.io/apimachinery/pkg/runtime/schema"
	"k8s.io/apimachinery/pkg/util/version"
	"k8s.io/apiserver/pkg/registry/generic"
	"k8s.io/apiserver/pkg/server"
	"k8s.io/apiserver/pkg/storage"
	"k8s.io/apiserver/pkg/storage/feature"
	"k8s.io/apiserver/pkg/storage/storagebackend/factory"

	"github.com/metaetcd/metaetcd"
	"github.com/metaetcd/metaetcd/internal/testutil/tier"
	"github.com/metaetcd/metaetcd/kube"
	"github.com/metaetcd/metaetcd/metaetcdtest"
)

// TestServer follows a server from a start without its first member, which
// holds the key of upstream's health checks, to its shutdown.
func TestServer(t *testing.T) {
	tier.Set(t, tier.CI)
	ctx, cancel := context.WithTimeout(t.Context(), 2*time.Minute)
	defer cancel()
	cluster := metaetcdtest.New(t, 2, metaetcdtest.WithUnsafeNoFsync(), metaetcdtest.WithPlacement(
		metaetcd.Rule{Members: []string{"member-0"}},
		metaetcd.Rule{Prefix: "/registry/pods/", Members: []string{"member-1"}},
		metaetcd.Rule{Prefix: "/registry/priorityclasses/", Members: []string{"member-1"}},
	))
	other := cluster.Client(t) // another process
	log := captureLog(t)

	var meta kube.Options
	flags := pflag.NewFlagSet("test", pflag.ContinueOnError)
	meta.AddFlags(flags)
	require.NoError(t, flags.Parse([]string{"--metaetcd-config", writeConfig(t, cluster)}))
	etcd := newEtcdOptions()
	require.NoError(t, meta.Complete(etcd))
	cluster.Members[0].Refuse()
	store, err := meta.Open(ctx)
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, store.Close()) })

	srv := newAPIServer(t, store, etcd)
	roles, pods := srv.resource(t, "roles"), srv.resource(t, "pods")
	var healed atomic.Bool
	withTimeout := func(server.PostStartHookContext) error {
		if !healed.Load() {
			t.Error("the hook began during the outage")
		}
		return nil
	}
	srv.AddPostStartHookOrDie("with-timeout", withTimeout)
	srv.AddPostStartHookOrDie("rbac/bootstrap-roles", withTimeout)
	// The resource of this hook is available, so it must not wait.
	srv.AddPostStartHookOrDie("scheduling/bootstrap-system-priority-classes", func(server.PostStartHookContext) error {
		return nil
	})
	srv.AddPostStartHookOrDie("without-timeout", func(hook server.PostStartHookContext) error {
		return create(hook, roles, "roles", "admin", 0)
	})
	require.NoError(t, store.DeferPostStartHooks(srv.GenericAPIServer, append(kube.APIServerHooks(), "with-timeout")...))
	srv.PrepareRun()
	srv.RunPostStartHooks(ctx)

	t.Run("it is live, but not ready", func(t *testing.T) {
		srv.await(t, "/healthz", http.StatusOK, "")
		srv.requireLive(t)
		srv.await(t, "/readyz/etcd-readiness", http.StatusOK, "")
		srv.await(t, "/healthz/metaetcd", http.StatusInternalServerError, "member member-0")
		srv.await(t, "/readyz/metaetcd-bootstrap", http.StatusInternalServerError,
			`["rbac/bootstrap-roles" "with-timeout" "without-timeout"]`)
		require.Regexp(t, `health\.go:\d+\] "the meta cluster is unhealthy".*member member-0`, log.String())
	})
	t.Run("its endpoint reports an etcd that supports progress requests", func(t *testing.T) {
		// The server's own check is global, and another test may have satisfied it.
		cli, err := (*kube.Hook)(etcd.StorageConfig.Transport)
		require.NoError(t, err)
		defer cli.Close()
		require.Equal(t, etcd.StorageConfig.Transport.ServerList, cli.Endpoints())
		status, err := cli.Status(ctx, cli.Endpoints()[0])
		require.NoError(t, err)
		require.True(t, version.MustParseSemantic(status.Version).AtLeast(version.MustParseSemantic("3.5.13")), status.Version)
	})
	t.Run("consistent lists come from the cache", func(t *testing.T) {
		require.Eventually(t, func() bool {
			return pods.ReadinessCheck() == nil && feature.DefaultFeatureSupportChecker.Supports(storage.RequestWatchProgress)
		}, waitTimeout, pause)
		for i := range 3 {
			require.NoError(t, create(ctx, pods, "pods", fmt.Sprint("pod-", i), 0))
			// Only a progress notification brings the cache to this revision.
			put, err := other.Put(ctx, "/registry/priorityclasses/high", "outside the watched range")
			require.NoError(t, err)
			var list corev1.ConfigMapList
			require.NoError(t, pods.GetList(ctx, "/pods/", storage.ListOptions{Recursive: true, Predicate: storage.Everything}, &list))
			require.Len(t, list.Items, i+1)
			revision, err := pods.Versioner().ParseResourceVersion(list.ResourceVersion)
			require.NoError(t, err)
			require.GreaterOrEqual(t, int64(revision), put.Header.Revision)
		}
		_, metrics := srv.get("/metrics")
		reads := regexp.MustCompile(`(?m)^apiserver_watch_cache_consistent_read_total.*"pods".*$`).FindAllString(metrics, -1)
		require.Len(t, reads, 1)
		require.Contains(t, reads[0], `{fallback="false",group="",resource="pods",success="true"}`)
	})
	t.Run("it becomes ready when the member recovers", func(t *testing.T) {
		healed.Store(true)
		cluster.Members[0].Heal()
		srv.await(t, "/readyz", http.StatusOK, "")
		srv.await(t, "/healthz/metaetcd", http.StatusOK, "ok")
		require.NoError(t, roles.Get(ctx, "/roles/admin", storage.GetOptions{}, &corev1.ConfigMap{}))
		_, metrics := srv.get("/metrics")
		require.Contains(t, metrics, "\nmetaetcd_up 1\n")
		require.NotContains(t, metrics, `storage_cluster_id="etcd-0"`)
		for _, node := range cluster.Nodes() {
			require.Regexp(t, `apiserver_storage_size_bytes{storage_cluster_id="`+node.Name()+`"} [1-9]`, metrics)
		}
	})

	// kube-apiserver's endpoint reconciler also gets its storage straight from the factory.
	direct := newStorage(t, etcd.StorageConfig.ForResource(schema.GroupResource{Resource: "masterleases"}), generic.UndecoratedStorage)
	t.Run("storage without a RESTOptionsGetter uses the meta cluster", func(t *testing.T) {
		require.NoError(t, create(ctx, direct, "masterleases", "self", 60))
		got, err := other.Get(ctx, "/registry/masterleases/self")
		require.NoError(t, err)
		require.Len(t, got.Kvs, 1)
		require.NotZero(t, got.Kvs[0].Lease)
	})
	t.Run("a compacted revision has expired", func(t *testing.T) {
		revision, err := other.Revision(ctx)
		require.NoError(t, err)
		_, err = other.Compact(ctx, revision)
		require.NoError(t, err)
		for _, limit := range []int64{0, 1} { // a stream, and a page
			predicate := storage.Everything
			predicate.Limit = limit
			old := storage.ListOptions{Recursive: true, Predicate: predicate, ResourceVersion: "2", ResourceVersionMatch: "Exact"}
			err = direct.GetList(ctx, "/masterleases/", old, &corev1.ConfigMapList{})
			require.True(t, apierrors.IsResourceExpired(err), "%v", err)
		}
	})
	t.Run("a write of any excessive size fails with the error after which the server retries", func(t *testing.T) {
		for _, size := range []int{1600 << 10, 2200 << 10, 8 << 20} { // the last two exceed the member's gRPC limit
			large := &corev1.ConfigMap{Data: map[string]string{"key": strings.Repeat("x", size)}}
			require.Equal(t, rpctypes.ErrRequestTooLarge, direct.Create(ctx, "/masterleases/large", large, nil, 0), size)
		}
	})
	t.Run("it stays ready while a member is full", func(t *testing.T) {
		alarms := pb.NewMaintenanceClient(cluster.Members[1].Client(t).ActiveConnection())
		set := func(action pb.AlarmRequest_AlarmAction) {
			_, err := alarms.Alarm(ctx, &pb.AlarmRequest{Action: action, Alarm: pb.AlarmType_NOSPACE, MemberID: 1})
			require.NoError(t, err)
		}
		set(pb.AlarmRequest_ACTIVATE)
		defer set(pb.AlarmRequest_DEACTIVATE)
		require.ErrorIs(t, create(ctx, pods, "pods", "excess", 0), rpctypes.ErrNoSpace)
		srv.await(t, "/healthz/metaetcd", http.StatusInternalServerError, "database space exceeded")
		srv.await(t, "/readyz", http.StatusOK, "")
	})
	t.Run("errors name the unavailable member", func(t *testing.T) {
		cluster.Members[1].Refuse()
		defer cluster.Members[1].Heal()
		require.Eventually(t, func() bool { // not the earlier alarm
			_, body := srv.get("/healthz/metaetcd")
			return strings.Contains(body, "member member-1") && !strings.Contains(body, "space")
		}, waitTimeout, pause)
		srv.await(t, "/readyz", http.StatusOK, "")
		srv.requireLive(t)
		for name, request := range map[string]func(context.Context) error{
			"create": func(ctx context.Context) error { return create(ctx, pods, "pods", "late", 0) },
			"get": func(ctx context.Context) error {
				return pods.Get(ctx, "/pods/unknown", storage.GetOptions{}, &corev1.ConfigMap{})
			},
			"list": func(ctx context.Context) error {
				page := storage.Everything
				page.Limit = 1 // a cache that is not ready rejects other lists itself
				return pods.GetList(ctx, "/pods/", storage.ListOptions{Recursive: true, Predicate: page}, &corev1.ConfigMapList{})
			},
		} {
			soon, cancel := context.WithTimeout(ctx, 300*time.Millisecond)
			err := request(soon)
			cancel()
			require.ErrorContains(t, err, "member member-1", name)
		}
		_, metrics := srv.get("/metrics")
		require.Contains(t, metrics, `storage_cluster_id="member-0"`)
		require.NotContains(t, metrics, `storage_cluster_id="member-1"`)
	})
	t.Run("it stays live without the coordinator", func(t *testing.T) {
		cluster.Coordinator.Refuse()
		defer cluster.Coordinator.Heal()
		srv.await(t, "/readyz/etcd-readiness", http.StatusInternalServerError, "coordinator")
		srv.requireLive(t)
	})
	t.Run("it is not live once the client has stopped", func(t *testing.T) {
		require.NoError(t, store.Close())
		srv.await(t, "/livez", http.StatusInternalServerError, "[-]etcd ")
		_, metrics := srv.get("/metrics")
		require.NotContains(t, metrics, "metaetcd_up")
		_, err := factory.CreateProber(etcd.StorageConfig)
		require.ErrorIs(t, err, metaetcd.ErrClosed)
	})
}
