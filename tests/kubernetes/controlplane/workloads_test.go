package controlplane_test

import (
	"context"
	"errors"
	"fmt"
	"strconv"
	"testing"

	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	appsv1 "k8s.io/api/apps/v1"
	batchv1 "k8s.io/api/batch/v1"
	corev1 "k8s.io/api/core/v1"
	apierrors "k8s.io/apimachinery/pkg/api/errors"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/types"

	"github.com/metaetcd/metaetcd"
	"github.com/metaetcd/metaetcd/tests/kubernetes/controlplane"
)

const (
	appNamespace = "app"
	replicas     = 3
)

// The shipped files give this custom resource a rule of its own.
const widgetDefinition = `{
	"apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition", "metadata": {"name": "widgets.example.com"},
	"spec": {
		"group": "example.com", "scope": "Namespaced", "names": {"kind": "Widget", "plural": "widgets"},
		"versions": [{"name": "v1", "served": true, "storage": true, "schema": {"openAPIV3Schema": {"type": "object"}}}]
	}
}`

const widgetPath = "/apis/example.com/v1/namespaces/" + appNamespace + "/widgets"

func (w *world) post(ctx context.Context, path, object string) error {
	return w.client().Discovery().RESTClient().Post().AbsPath(path).SetHeader("Content-Type", "application/json").Body([]byte(object)).Do(ctx).Error()
}

func (w *world) defineWidgets(t *testing.T) {
	t.Helper()
	require.NoError(t, w.post(t.Context(), "/apis/apiextensions.k8s.io/v1/customresourcedefinitions", widgetDefinition))
	for _, s := range w.plane.Servers {
		require.NoError(t, s.AwaitProbe(t.Context(), widgetPath))
	}
}

// create repeats a creation until it is known to have taken effect, because a
// server may still be recovering from a fault.
func create(t *testing.T, what string, send func() error) {
	t.Helper()
	eventually(t, what+" is created", func() error {
		if err := send(); !apierrors.IsAlreadyExists(err) {
			return err
		}
		return nil
	})
}

// runWorkloads creates a Deployment, a Service, a Job and a custom object under
// one name, and waits until the controllers have done their part.
func (w *world) runWorkloads(t *testing.T, name string) {
	t.Helper()
	ctx, client, opts := t.Context(), w.client(), metav1.CreateOptions{}
	meta, labels := metav1.ObjectMeta{Name: name}, map[string]string{"app": name}
	create(t, "the widget", func() error {
		return w.post(ctx, widgetPath, fmt.Sprintf(`{"apiVersion": "example.com/v1", "kind": "Widget", "metadata": {"name": %q}}`, name))
	})
	create(t, "the Service", func() error { // the allocator of node ports has its own client of the store
		spec := corev1.ServiceSpec{Type: corev1.ServiceTypeNodePort, Selector: labels, Ports: []corev1.ServicePort{{Port: 8080}}}
		_, err := client.CoreV1().Services(appNamespace).Create(ctx, &corev1.Service{ObjectMeta: meta, Spec: spec}, opts)
		return err
	})
	create(t, "the Deployment", func() error {
		template := corev1.PodTemplateSpec{Labels: labels, Spec: controlplane.PodSpec()}
		spec := appsv1.DeploymentSpec{Replicas: new(int32(replicas)), Selector: &metav1.LabelSelector{MatchLabels: labels}, Template: template}
		_, err := client.AppsV1().Deployments(appNamespace).Create(ctx, &appsv1.Deployment{ObjectMeta: meta, Spec: spec}, opts)
		return err
	})
	create(t, "the Job", func() error {
		spec := batchv1.JobSpec{Completions: new(int32(replicas)), Parallelism: new(int32(replicas)), Template: corev1.PodTemplateSpec{Spec: controlplane.PodSpec()}}
		spec.Template.Spec.RestartPolicy = corev1.RestartPolicyNever
		spec.Template.Spec.Containers[0].Args = []string{"sh", "-c", "exit 0"}
		_, err := client.BatchV1().Jobs(appNamespace).Create(ctx, &batchv1.Job{ObjectMeta: meta, Spec: spec}, opts)
		return err
	})
	w.awaitDeployment(t, name)
	eventually(t, "the Job is complete", func() error {
		job, err := client.BatchV1().Jobs(appNamespace).Get(ctx, name, metav1.GetOptions{})
		if err == nil && (job.Status.CompletionTime == nil || job.Status.Succeeded != replicas) {
			err = fmt.Errorf("its status is %s", &job.Status)
		}
		return err
	})
}

// awaitDeployment waits until a Deployment has exactly its pods, all available
// and up to date.
func (w *world) awaitDeployment(t *testing.T, name string) {
	t.Helper()
	eventually(t, "the Deployment is rolled out", func() error {
		d, err := w.client().AppsV1().Deployments(appNamespace).Get(t.Context(), name, metav1.GetOptions{})
		if err != nil {
			return err
		}
		if s := &d.Status; s.ObservedGeneration != d.Generation || s.Replicas != replicas || s.UpdatedReplicas != replicas || s.AvailableReplicas != replicas {
			return fmt.Errorf("its status is %s", s)
		}
		return w.hasPods(t.Context(), name, replicas)
	})
}

func (w *world) hasPods(ctx context.Context, name string, want int) error {
	pods, err := w.client().CoreV1().Pods(appNamespace).List(ctx, metav1.ListOptions{LabelSelector: "app=" + name})
	if err == nil && len(pods.Items) != want {
		var states []string
		for _, pod := range pods.Items {
			states = append(states, fmt.Sprint(pod.Name, " at ", pod.ResourceVersion, " is ", pod.Status.Phase, ", deleted: ", pod.DeletionTimestamp))
		}
		err = fmt.Errorf("%s has %d pods: %q", name, len(states), states)
	}
	return err
}

// rollOut starts a rolling update of the first Deployment.
func (w *world) rollOut(t *testing.T, version string) {
	t.Helper()
	patch := fmt.Appendf(nil, `{"spec": {"template": {"metadata": {"labels": {"version": %q}}}}}`, version)
	eventually(t, "the Deployment is changed", func() error {
		_, err := w.client().AppsV1().Deployments(appNamespace).Patch(t.Context(), "first", types.MergePatchType, patch, metav1.PatchOptions{})
		return err
	})
}

// collectGarbage deletes a Deployment, and waits until its pods are gone.
func (w *world) collectGarbage(t *testing.T, name string) {
	t.Helper()
	require.NoError(t, w.client().AppsV1().Deployments(appNamespace).Delete(t.Context(), name, metav1.DeleteOptions{}))
	eventually(t, "the Deployment's pods are collected", func() error { return w.hasPods(t.Context(), name, 0) })
}

func (w *world) createEvent(ctx context.Context, name string) error {
	_, err := w.client().CoreV1().Events(appNamespace).Create(ctx, controlplane.NewEvent(appNamespace, name), metav1.CreateOptions{})
	return err
}

func (w *world) getEvent(ctx context.Context, name string) error {
	_, err := w.client().CoreV1().Events(appNamespace).Get(ctx, name, metav1.GetOptions{})
	return err
}

// recordEvent creates an event, and checks that it does not expire at once.
func (w *world) recordEvent(t *testing.T, name string) {
	t.Helper()
	create(t, "the event", func() error { return w.createEvent(t.Context(), name) })
	require.NoError(t, w.getEvent(t.Context(), name))
}

func (w *world) awaitExpiry(t *testing.T, name string) {
	t.Helper()
	eventually(t, "the event expires", func() error {
		if err := w.getEvent(t.Context(), name); !apierrors.IsNotFound(err) {
			return errors.Join(errors.New("it may still exist"), err)
		}
		return nil
	})
}

// listInPages lists pods, which have a watch cache, and events, which have
// none, while the load changes both. Each page comes from the next server. The
// result must be the store's content at the list's revision.
func (w *world) listInPages(t *testing.T) {
	t.Helper()
	w.withStore(t, func(store *metaetcd.Client) {
		for _, r := range []watched{pods, events} {
			const limit = 5
			items, revision, err := w.list(t.Context(), r, 0, limit)
			require.NoError(t, err)
			require.Greater(t, len(items), limit)
			stored, err := storedVersions(t.Context(), store, r, revision)
			require.NoError(t, err)
			require.Equal(t, stored, versionsOf(items), r.Resource)
			require.Len(t, items, len(stored), r.Resource)
		}
	})
}

// awaitCompaction waits until the API servers have compacted the current
// revision, and checks that the members have dropped old revisions too.
func (w *world) awaitCompaction(t *testing.T) {
	t.Helper()
	ctx := t.Context()
	_, revision, err := w.list(ctx, pods, 0, 0)
	require.NoError(t, err)
	exact := metav1.ListOptions{ResourceVersion: strconv.FormatInt(revision, 10), ResourceVersionMatch: metav1.ResourceVersionMatchExact}
	_, err = w.client().CoreV1().Events(appNamespace).List(ctx, exact)
	require.NoError(t, err)
	eventually(t, "the revision is compacted", func() error {
		if _, err := w.client().CoreV1().Events(appNamespace).List(ctx, exact); !apierrors.IsResourceExpired(err) {
			return errors.Join(errors.New("it may still be readable"), err)
		}
		return nil
	})
	w.withStore(t, func(store *metaetcd.Client) {
		for _, m := range store.MemberClients() {
			_, err := m.Client.Get(ctx, "any", clientv3.WithRev(1))
			require.ErrorIs(t, err, rpctypes.ErrCompacted, m.Name)
		}
	})
}
