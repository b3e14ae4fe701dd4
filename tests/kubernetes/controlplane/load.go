package controlplane

import (
	"context"
	"fmt"
	"math/rand/v2"
	"net/http"
	"sync"
	"time"

	corev1 "k8s.io/api/core/v1"
	apierrors "k8s.io/apimachinery/pkg/api/errors"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/client-go/kubernetes"
	"k8s.io/client-go/rest"

	"github.com/metaetcd/metaetcd/tests/internal/load"
)

// Kind is a resource that the load writes.
type Kind int

// The load renews node leases, creates pods, updates their status and deletes
// them, and creates events.
const (
	Leases Kind = iota
	Pods
	Events
	kinds
)

// Kinds lists every Kind.
var Kinds = [kinds]Kind{Leases, Pods, Events}

// String returns the name of the resource.
func (k Kind) String() string { return [kinds]string{"leases", "pods", "events"}[k] }

// Mix holds the percentage of requests for each Kind.
type Mix [kinds]int

// The loads of the benchmark.
var (
	Mixed      = Mix{Leases: 50, Pods: 25, Events: 25}
	MostlyPods = Mix{Leases: 10, Pods: 80, Events: 10}
)

func (m Mix) pick(r *rand.Rand) Kind {
	n := r.IntN(100)
	for _, k := range Kinds {
		if n -= m[k]; n < 0 {
			return k
		}
	}
	return Events
}

const (
	requestTimeout = 30 * time.Second
	// failurePause keeps a writer from spinning while all servers are down.
	failurePause = 200 * time.Millisecond
	setupWorkers = 16
)

// Stats describes the requests that ended since the last Reset.
type Stats struct {
	Latency    [kinds]load.Hist // of acknowledged requests
	Failed     int
	FirstError error
}

// All returns the latencies of all acknowledged requests.
func (s *Stats) All() *load.Hist {
	var all load.Hist
	for k := range s.Latency {
		all.Merge(&s.Latency[k])
	}
	return &all
}

// Load is a set of writers, spread over the servers. Each has one request in
// flight, and never retries it. A writer whose request fails moves to the next
// server.
type Load struct {
	Ledger Ledger

	clients    []kubernetes.Interface
	namespaces []string
	writers    []*writer

	mu    sync.Mutex
	stats Stats
}

// NewLoad creates the namespaces, and the objects that the writers begin with.
func (p *Plane) NewLoad(ctx context.Context, writers, namespaces int) (*Load, error) {
	l := &Load{}
	for _, s := range p.Servers {
		cfg := rest.CopyConfig(s.Config)
		cfg.Wrap(func(rt http.RoundTripper) http.RoundTripper { return noRetries{rt} })
		client, err := kubernetes.NewForConfig(cfg)
		if err != nil {
			return nil, err
		}
		l.clients = append(l.clients, client)
	}
	for i := range namespaces {
		l.namespaces = append(l.namespaces, fmt.Sprintf("load-%d", i))
	}
	for i := range writers {
		l.writers = append(l.writers, newWriter(l, i))
	}
	if err := load.Each(ctx, setupWorkers, namespaces, func(ctx context.Context, i int) error {
		return CreateNamespace(ctx, p.Servers[i%len(p.Servers)].Client, l.namespaces[i])
	}); err != nil {
		return nil, err
	}
	if err := load.Each(ctx, setupWorkers, writers, func(ctx context.Context, i int) error { return l.writers[i].prepare(ctx) }); err != nil {
		return nil, err
	}
	l.Reset()
	return l, nil
}

// CreateNamespace creates a namespace with the service account that pods need,
// which kube-controller-manager may or may not have created first.
func CreateNamespace(ctx context.Context, client kubernetes.Interface, name string) error {
	if _, err := client.CoreV1().Namespaces().Create(ctx, &corev1.Namespace{Name: name}, metav1.CreateOptions{}); err != nil {
		return fmt.Errorf("create namespace %s: %w", name, err)
	}
	account := &corev1.ServiceAccount{Name: "default"}
	if _, err := client.CoreV1().ServiceAccounts(name).Create(ctx, account, metav1.CreateOptions{}); err != nil && !apierrors.IsAlreadyExists(err) {
		return fmt.Errorf("create the service account of %s: %w", name, err)
	}
	return nil
}

// Start runs the first n writers, each of which pauses between its requests.
// stop waits for the requests in flight, and must be called before the next
// Start.
func (l *Load) Start(ctx context.Context, mix Mix, n int, pause time.Duration) (stop func()) {
	running, cancel := context.WithCancel(ctx)
	var wg sync.WaitGroup
	for _, w := range l.writers[:n] {
		wg.Go(func() {
			for running.Err() == nil {
				wait := pause
				if w.write(ctx, mix.pick(w.rand)) != nil {
					wait = failurePause
				}
				select {
				case <-running.Done():
				case <-time.After(wait):
				}
			}
		})
	}
	return func() {
		cancel()
		wg.Wait()
	}
}

// Stats returns a copy of the current statistics.
func (l *Load) Stats() *Stats {
	l.mu.Lock()
	defer l.mu.Unlock()
	stats := l.stats
	return &stats
}

// Reset clears the statistics, but not the ledger.
func (l *Load) Reset() {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.stats = Stats{}
}

func (l *Load) count(k Kind, took time.Duration, err error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if err == nil {
		l.stats.Latency[k].Add(took)
		return
	}
	if l.stats.Failed++; l.stats.Failed == 1 {
		l.stats.FirstError = err
	}
}

// noRetries removes the header that makes client-go repeat a rejected request,
// so that the load counts every failure.
type noRetries struct{ next http.RoundTripper }

// RoundTrip implements http.RoundTripper.
func (n noRetries) RoundTrip(req *http.Request) (*http.Response, error) {
	resp, err := n.next.RoundTrip(req)
	if err == nil {
		resp.Header.Del("Retry-After")
	}
	return resp, err
}
