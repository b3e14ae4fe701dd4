package controlplane_test

import (
	"context"
	"fmt"
	"net/netip"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	corev1 "k8s.io/api/core/v1"
	"k8s.io/apimachinery/pkg/api/equality"
	apierrors "k8s.io/apimachinery/pkg/api/errors"
	"k8s.io/apimachinery/pkg/api/resource"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/fields"
	"k8s.io/apimachinery/pkg/util/wait"
	"k8s.io/client-go/kubernetes"
	"k8s.io/client-go/tools/cache"
	"k8s.io/client-go/util/workqueue"

	"github.com/metaetcd/metaetcd/tests/kubernetes/controlplane"
)

const (
	heartbeatInterval = 5 * time.Second
	// syncDelay is how long the kubelet takes to react to a pod. Some conformance tests
	// rely on it being slower than their next request.
	syncDelay = time.Second
)

// kubelet plays the kubelet of one node. It starts no container, and only reports what
// would become of each pod. The addresses that it reports lead nowhere: they are
// from ranges that are reserved for documentation and tests.
type kubelet struct {
	client    kubernetes.Interface
	node      string
	hostIP    string
	lastPodIP netip.Addr
}

// startKubelet registers the node with a number, and plays its kubelet.
func startKubelet(t *testing.T, client kubernetes.Interface, number byte) (stop func()) {
	t.Helper()
	k := &kubelet{
		client:    client,
		node:      fmt.Sprint("worker-", number),
		hostIP:    fmt.Sprint("198.51.100.", number),
		lastPodIP: netip.AddrFrom4([4]byte{198, 18, 16 * number, 0}),
	}
	k.register(t)

	bound := fields.OneTermEqualSelector("spec.nodeName", k.node)
	pods := cache.NewSharedInformer(cache.NewListWatchFromClient(client.CoreV1().RESTClient(), "pods", metav1.NamespaceAll, bound), &corev1.Pod{}, 0)
	queue := workqueue.NewTypedDelayingQueue[string]()
	enqueue := func(pod any) { queue.AddAfter(cache.MetaObjectToName(pod.(*corev1.Pod)).String(), syncDelay) }
	_, err := pods.AddEventHandler(cache.ResourceEventHandlerFuncs{AddFunc: enqueue, UpdateFunc: func(_, pod any) { enqueue(pod) }})
	require.NoError(t, err)

	ctx, cancel := context.WithCancel(t.Context())
	var wg sync.WaitGroup
	wg.Go(func() { pods.RunWithContext(ctx) })
	for _, heartbeat := range []func(context.Context) error{k.reportReady, k.renewLease} {
		wg.Go(func() {
			wait.UntilWithContext(ctx, func(ctx context.Context) { _ = heartbeat(ctx) }, heartbeatInterval)
		})
	}
	wg.Go(func() {
		for key, closed := queue.Get(); !closed; key, closed = queue.Get() {
			if pod, exists, _ := pods.GetStore().GetByKey(key); exists && k.syncPod(ctx, pod.(*corev1.Pod)) != nil {
				enqueue(pod)
			}
			queue.Done(key)
		}
	})
	return func() {
		cancel()
		queue.ShutDown()
		wg.Wait()
	}
}

func (k *kubelet) register(t *testing.T) {
	t.Helper()
	version, err := k.client.Discovery().ServerVersion()
	require.NoError(t, err)
	node := &corev1.Node{
		Name: k.node, Labels: map[string]string{corev1.LabelHostname: k.node, corev1.LabelOSStable: "linux"},
		Status: corev1.NodeStatus{
			Capacity: corev1.ResourceList{
				corev1.ResourceCPU:              resource.MustParse("64"),
				corev1.ResourceMemory:           resource.MustParse("64Gi"),
				corev1.ResourceEphemeralStorage: resource.MustParse("1Ti"),
				corev1.ResourcePods:             resource.MustParse("110"),
			},
			Addresses: []corev1.NodeAddress{{Type: corev1.NodeInternalIP, Address: k.hostIP}},
			NodeInfo:  corev1.NodeSystemInfo{KubeletVersion: version.GitVersion},
		},
	}
	_, err = k.client.CoreV1().Nodes().Create(t.Context(), node, metav1.CreateOptions{})
	require.NoError(t, err)
}

// reportReady makes the node ready, and all of its capacity allocatable.
func (k *kubelet) reportReady(ctx context.Context) error {
	node, err := k.client.CoreV1().Nodes().Get(ctx, k.node, metav1.GetOptions{})
	if err != nil {
		return err
	}
	status := &node.Status
	ready := len(status.Conditions) == 1 && status.Conditions[0].Status == corev1.ConditionTrue
	if ready && equality.Semantic.DeepEqual(status.Capacity, status.Allocatable) {
		return nil
	}
	status.Allocatable = status.Capacity
	status.Conditions = []corev1.NodeCondition{{Type: corev1.NodeReady, Status: corev1.ConditionTrue, LastHeartbeatTime: metav1.Now()}}
	_, err = k.client.CoreV1().Nodes().UpdateStatus(ctx, node, metav1.UpdateOptions{})
	return err
}

func (k *kubelet) renewLease(ctx context.Context) error {
	leases := k.client.CoordinationV1().Leases(corev1.NamespaceNodeLease)
	lease, err := leases.Get(ctx, k.node, metav1.GetOptions{})
	switch {
	case apierrors.IsNotFound(err):
		_, err = leases.Create(ctx, controlplane.NewLease(k.node), metav1.CreateOptions{})
	case err == nil:
		lease.Spec.RenewTime = new(metav1.NowMicro())
		_, err = leases.Update(ctx, lease, metav1.UpdateOptions{})
	}
	return err
}

// syncPod reports a pod's status. It removes a deleted pod once that has ended.
func (k *kubelet) syncPod(ctx context.Context, cached *corev1.Pod) error {
	pods := k.client.CoreV1().Pods(cached.Namespace)
	if phase := cached.Status.Phase; phase == corev1.PodSucceeded || phase == corev1.PodFailed {
		// An API server first sets the grace period to 0, and then removes the pod. If a fault comes in
		// between, the request must be repeated, unless finalizers keep the pod anyway.
		if cached.DeletionTimestamp == nil || (*cached.DeletionGracePeriodSeconds == 0 && len(cached.Finalizers) > 0) {
			return nil
		}
		return pods.Delete(ctx, cached.Name, metav1.DeleteOptions{GracePeriodSeconds: new(int64(0)), Preconditions: &metav1.Preconditions{UID: &cached.UID}})
	}
	pod := cached.DeepCopy()
	status := &pod.Status
	if status.PodIP == "" || status.StartTime == nil {
		k.lastPodIP = k.lastPodIP.Next()
		status.PodIP = k.lastPodIP.String()
		status.HostIP = k.hostIP
		status.HostIPs = []corev1.HostIP{{IP: k.hostIP}}
		status.StartTime = new(metav1.Now())
	}
	status.ObservedGeneration = pod.Generation
	status.Phase = corev1.PodRunning
	status.ContainerStatuses = nil
	for _, c := range pod.Spec.Containers {
		state, phase := stateOf(pod, c)
		running := phase == corev1.PodRunning
		if !running {
			status.Phase = phase
		}
		status.ContainerStatuses = append(status.ContainerStatuses, corev1.ContainerStatus{Name: c.Name, Image: c.Image, State: state, Ready: running, Started: &running})
	}
	setConditions(pod, true, corev1.PodScheduled, corev1.PodInitialized)
	setConditions(pod, status.Phase == corev1.PodRunning, corev1.ContainersReady, corev1.PodReady)
	if equality.Semantic.DeepEqual(cached.Status, pod.Status) {
		return nil
	}
	_, err := pods.UpdateStatus(ctx, pod, metav1.UpdateOptions{})
	return err
}

var (
	missingImage = regexp.MustCompile(`invalid|non-?existent|:404`)
	exitCommand  = regexp.MustCompile(`-c exit (\d+)$`)
)

// stateOf returns the state of a container, and the phase that it implies. A container
// runs until its pod is deleted, unless its image is missing or its command is exit.
func stateOf(pod *corev1.Pod, c corev1.Container) (corev1.ContainerState, corev1.PodPhase) {
	exit := exitCommand.FindStringSubmatch(strings.Join(slices.Concat(c.Command, c.Args), " "))
	switch {
	case pod.DeletionTimestamp != nil:
		return exited(137) // SIGKILL
	case missingImage.MatchString(c.Image):
		return corev1.ContainerState{Waiting: &corev1.ContainerStateWaiting{Reason: "ErrImagePull"}}, corev1.PodPending
	case exit != nil && pod.Spec.RestartPolicy != corev1.RestartPolicyAlways:
		code, _ := strconv.Atoi(exit[1]) // only digits match
		return exited(int32(code))
	}
	return corev1.ContainerState{Running: &corev1.ContainerStateRunning{StartedAt: *pod.Status.StartTime}}, corev1.PodRunning
}

func exited(code int32) (corev1.ContainerState, corev1.PodPhase) {
	state := corev1.ContainerState{Terminated: &corev1.ContainerStateTerminated{ExitCode: code, FinishedAt: metav1.Now()}}
	if code == 0 {
		return state, corev1.PodSucceeded
	}
	return state, corev1.PodFailed
}

func setConditions(pod *corev1.Pod, holds bool, kinds ...corev1.PodConditionType) {
	want := corev1.ConditionFalse
	if holds {
		want = corev1.ConditionTrue
	}
	for _, kind := range kinds {
		i := slices.IndexFunc(pod.Status.Conditions, func(c corev1.PodCondition) bool { return c.Type == kind })
		if i < 0 {
			i = len(pod.Status.Conditions)
			pod.Status.Conditions = append(pod.Status.Conditions, corev1.PodCondition{})
		}
		condition := &pod.Status.Conditions[i]
		if condition.Status != want {
			*condition = corev1.PodCondition{Type: kind, Status: want, LastTransitionTime: metav1.Now()}
		}
		condition.ObservedGeneration = pod.Generation
	}
}
