package controlplane

import (
	coordinationv1 "k8s.io/api/coordination/v1"
	corev1 "k8s.io/api/core/v1"
	"k8s.io/apimachinery/pkg/api/resource"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
)

// NewLease returns the lease of a node, as its kubelet would create it.
func NewLease(node string) *coordinationv1.Lease {
	return &coordinationv1.Lease{
		Namespace: corev1.NamespaceNodeLease, Name: node,
		Spec: coordinationv1.LeaseSpec{HolderIdentity: &node, LeaseDurationSeconds: new(int32(40)), RenewTime: new(metav1.NowMicro())},
	}
}

// NewEvent returns an event like those of a kubelet.
func NewEvent(namespace, name string) *corev1.Event {
	now := metav1.Now()
	return &corev1.Event{
		Namespace: namespace, Name: name,
		InvolvedObject: corev1.ObjectReference{APIVersion: "v1", Kind: "Pod", Namespace: namespace, Name: name, FieldPath: "spec.containers{app}"},
		Type:           corev1.EventTypeNormal,
		Reason:         "Pulled",
		Message:        `Container image "app:1" already present on machine`,
		Source:         corev1.EventSource{Component: "kubelet", Host: "node"},
		FirstTimestamp: now,
		LastTimestamp:  now,
		Count:          1,
	}
}

// PodSpec returns a pod of one container. No test runs it.
func PodSpec() corev1.PodSpec {
	return corev1.PodSpec{Containers: []corev1.Container{{
		Name:  "app",
		Image: "app:1",
		Args:  []string{"--config=/etc/app/config.yaml", "--port=8080"},
		Env:   []corev1.EnvVar{{Name: "LOG_LEVEL", Value: "info"}},
		Ports: []corev1.ContainerPort{{Name: "http", ContainerPort: 8080}},
		Resources: corev1.ResourceRequirements{
			Requests: corev1.ResourceList{corev1.ResourceCPU: resource.MustParse("100m"), corev1.ResourceMemory: resource.MustParse("64Mi")},
		},
	}}}
}

// newPod returns a pod that no scheduler binds, so that only its writer changes
// it.
func newPod(namespace, name string) *corev1.Pod {
	pod := &corev1.Pod{Namespace: namespace, Name: name, Labels: map[string]string{"app": "load"}, Spec: PodSpec()}
	pod.Spec.SchedulerName = "none"
	return pod
}

// runningPatch takes the name and the value of an annotation.
const runningPatch = `{
	"metadata": {"annotations": {%q: %q}},
	"status": {
		"phase": "Running",
		"conditions": [{"type": "Initialized", "status": "True"}, {"type": "ContainersReady", "status": "True"}, {"type": "Ready", "status": "True"}],
		"containerStatuses": [{"name": "app", "image": "app:1", "ready": true, "started": true, "state": {"running": {}}}]
	}
}`
