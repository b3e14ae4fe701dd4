package controlplane

import (
	"context"
	"fmt"
	"math/rand/v2"
	"time"

	coordinationv1 "k8s.io/api/coordination/v1"
	corev1 "k8s.io/api/core/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/types"
	"k8s.io/client-go/kubernetes"
)

// owned is how many leases and pods a writer takes turns with. Like a kubelet,
// it therefore never writes an object twice in a row.
const owned = 3

// writer is the only client that writes its objects. It abandons an object
// whose request failed, because it cannot know that object's state.
type writer struct {
	load     *Load
	id       int
	rand     *rand.Rand
	server   int
	requests int
	turns    [kinds]int

	leases [owned]*coordinationv1.Lease // nil: to be created
	pods   [owned]*corev1.Pod           // nil: to be created
}

func newWriter(l *Load, id int) *writer {
	return &writer{load: l, id: id, server: id, rand: rand.New(rand.NewPCG(uint64(id), 0))}
}

// prepare creates the leases, and brings each pod to another stage of its life.
// Even a short measurement then sees creations, updates and deletions alike.
func (w *writer) prepare(ctx context.Context) error {
	for i := range owned {
		if err := w.send(ctx, Leases, i); err != nil {
			return err
		}
		for range (w.id + i) % owned {
			if err := w.send(ctx, Pods, i); err != nil {
				return err
			}
		}
	}
	return nil
}

// write sends the next request for a kind.
func (w *writer) write(ctx context.Context, k Kind) error {
	w.turns[k]++
	return w.send(ctx, k, w.turns[k]%owned)
}

func (w *writer) send(ctx context.Context, k Kind, i int) (err error) {
	ctx, cancel := context.WithTimeout(ctx, requestTimeout)
	defer cancel()
	w.requests++
	id := fmt.Sprintf("%d-%d", w.id, w.requests)
	client := w.load.clients[w.server%len(w.load.clients)]
	began := time.Now()
	switch k {
	case Leases:
		w.leases[i], err = w.renew(ctx, client, w.leases[i], id)
	case Pods:
		w.pods[i], err = w.advance(ctx, client, w.pods[i], id)
	default:
		event := NewEvent(w.namespace(), "event-"+id)
		_, err = client.CoreV1().Events(event.Namespace).Create(ctx, event, metav1.CreateOptions{})
	}
	if err != nil {
		w.server++
		err = fmt.Errorf("write %s: %w", k, err)
	}
	w.load.count(k, time.Since(began), err)
	return err
}

func (w *writer) namespace() string { return w.load.namespaces[w.rand.IntN(len(w.load.namespaces))] }

// renew creates or updates a lease, and returns its new state.
func (w *writer) renew(ctx context.Context, client kubernetes.Interface, lease *coordinationv1.Lease, id string) (stored *coordinationv1.Lease, err error) {
	leases := client.CoordinationV1().Leases(corev1.NamespaceNodeLease)
	if lease == nil {
		lease = NewLease("node-" + id)
		lease.Annotations = map[string]string{requestAnnotation: id}
		stored, err = leases.Create(ctx, lease, metav1.CreateOptions{})
	} else {
		lease.Annotations[requestAnnotation], lease.Spec.RenewTime = id, new(metav1.NowMicro())
		stored, err = leases.Update(ctx, lease, metav1.UpdateOptions{})
	}
	w.load.Ledger.wrote(Leases, lease, stored, id, err)
	if err != nil {
		return nil, err
	}
	return stored, nil
}

// advance creates a pod, reports it as running or deletes it, and returns its
// new state.
func (w *writer) advance(ctx context.Context, client kubernetes.Interface, pod *corev1.Pod, id string) (stored *corev1.Pod, err error) {
	switch {
	case pod == nil:
		pod = newPod(w.namespace(), "pod-"+id)
		pod.Annotations = map[string]string{requestAnnotation: id}
		stored, err = client.CoreV1().Pods(pod.Namespace).Create(ctx, pod, metav1.CreateOptions{})
	case pod.Status.Phase == corev1.PodPending:
		patch := fmt.Appendf(nil, runningPatch, requestAnnotation, id)
		stored, err = client.CoreV1().Pods(pod.Namespace).Patch(ctx, pod.Name, types.StrategicMergePatchType, patch, metav1.PatchOptions{}, "status")
	default:
		err = client.CoreV1().Pods(pod.Namespace).Delete(ctx, pod.Name, *metav1.NewDeleteOptions(0))
		w.load.Ledger.deleted(Pods, pod, err)
		return nil, err
	}
	w.load.Ledger.wrote(Pods, pod, stored, id, err)
	if err != nil {
		return nil, err
	}
	return stored, nil
}
