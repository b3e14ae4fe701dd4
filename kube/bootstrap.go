package kube

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"net/http"
	"path"
	"reflect"
	"slices"
	"sync"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"k8s.io/apimachinery/pkg/util/wait"
	"k8s.io/apiserver/pkg/server"
	"k8s.io/apiserver/pkg/server/healthz"
	"k8s.io/klog/v2"
)

// retryInterval is how often a deferred hook tries its resources.
const retryInterval = 500 * time.Millisecond

// DeferPostStartHooks keeps an API server alive if it starts while one of the etcd
// clusters is unavailable. The server would otherwise fail /livez until its
// post-start hooks have finished, and exit if a hook timed out.
//
// If all clusters are healthy at startup, the post-start hooks run as usual.
// Otherwise they run in the background, and the check metaetcd-bootstrap, in
// /readyz, fails until they have finished.
//
// withTimeout names the hooks that give up after a timeout, and so must not start
// during an outage. If such a hook is among [APIServerHooks], it starts once the
// resources that it uses can be read. Any other hook in withTimeout starts once all
// clusters are healthy. Names that match no hook of the server are ignored.
//
// Call DeferPostStartHooks with the last server of the delegation chain, before
// PrepareRun.
func (s *Store) DeferPostStartHooks(srv *server.GenericAPIServer, withTimeout ...string) error {
	if s == nil {
		return nil
	}
	b := &bootstrap{store: s, pending: map[string]bool{}}
	// A healthy start takes the same steps, so that an unsupported version of
	// Kubernetes shows at once rather than during an outage.
	entries := srv.PostStartHooks()
	for name, entry := range entries {
		// The server offers no way to replace a hook.
		field := reflect.ValueOf(&entry).Elem().FieldByName("hook")
		if !field.IsValid() || field.Type() != reflect.TypeFor[server.PostStartHookFunc]() {
			return errors.New("metaetcd: cannot defer the post-start hooks of this version of k8s.io/apiserver")
		}
		if s.startedDegraded() {
			hook := (*server.PostStartHookFunc)(field.Addr().UnsafePointer())
			*hook = b.background(name, *hook, slices.Contains(withTimeout, name))
			entries[name] = entry
		}
	}
	return srv.AddReadyzChecks(healthz.NamedCheck("metaetcd-bootstrap", b.check))
}

// bootstrap tracks the post-start hooks that run in the background.
type bootstrap struct {
	store *Store

	mu      sync.Mutex
	pending map[string]bool // the names of unfinished hooks
}

// background returns a hook that starts hook and returns at once.
func (b *bootstrap) background(name string, hook server.PostStartHookFunc, timed bool) server.PostStartHookFunc {
	b.pending[name] = true
	return func(ctx server.PostStartHookContext) error {
		go func() {
			if timed && b.await(ctx, name) != nil {
				return
			}
			// As in k8s.io/apiserver, a hook that fails ends the process. A hook that the
			// shutdown interrupts must not end it, or the store would never be closed.
			if err := hook(ctx); err != nil && ctx.Err() == nil {
				klog.Fatalf("PostStartHook %q failed: %v", name, err)
			}
			b.mu.Lock()
			defer b.mu.Unlock()
			delete(b.pending, name)
		}()
		return nil
	}
}

// await returns once a hook can finish, or with ctx's error.
func (b *bootstrap) await(ctx context.Context, name string) error {
	return wait.PollUntilContextCancel(ctx, retryInterval, true, func(ctx context.Context) (bool, error) {
		resources, known := hookResources[name]
		if !known {
			return b.store.health.check(ctx) == nil, nil
		}
		for _, resource := range resources {
			prefix := path.Join(b.store.prefix, resource) + "/"
			if _, err := b.store.meta.Get(ctx, prefix, clientv3.WithPrefix(), clientv3.WithCountOnly()); err != nil {
				return false, nil //nolint:nilerr // the monitor logs the cause
			}
		}
		return true, nil
	})
}

func (b *bootstrap) check(*http.Request) error {
	b.mu.Lock()
	defer b.mu.Unlock()
	if len(b.pending) > 0 {
		return fmt.Errorf("these post-start hooks have not finished: %q", slices.Sorted(maps.Keys(b.pending)))
	}
	return nil
}

// APIServerHooks returns the names of kube-apiserver's post-start hooks
// that end the process if they cannot reach their resources in time. Pass them
// to [Store.DeferPostStartHooks].
func APIServerHooks() []string { return slices.Sorted(maps.Keys(hookResources)) }

// hookResources has the key prefixes that each of those hooks reads. If a hook
// waited for other members too, a server that restarts while the member of
// events is full would not become ready, and would stay out of the Service
// default/kubernetes.
var hookResources = map[string][]string{
	"rbac/bootstrap-roles":                         {"clusterroles", "clusterrolebindings", "roles", "rolebindings", "namespaces"},
	"scheduling/bootstrap-system-priority-classes": {"priorityclasses"},
	"start-service-ip-repair-controllers":          {"services/specs", "ranges", "ipaddresses", "servicecidrs"},
	"priority-and-fairness-config-producer":        {"flowschemas", "prioritylevelconfigurations"},
}
