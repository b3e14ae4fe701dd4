package kube

import (
	"errors"
	"fmt"
	"maps"
	"net/http"
	"reflect"
	"slices"
	"sync"

	"k8s.io/apiserver/pkg/server"
	"k8s.io/apiserver/pkg/server/healthz"
	"k8s.io/klog/v2"
)

// DeferPostStartHooks keeps a server alive that starts while a cluster is
// unavailable. Such a server would otherwise fail /livez until its post-start
// hooks have finished, and exit if one of them timed out.
//
// The hooks then run in the background, and the check metaetcd-bootstrap, in
// /readyz, fails until they have finished. Those named in withTimeout begin
// only once all clusters are healthy; names that the server lacks are ignored.
// If the clusters are healthy now, the hooks run as usual.
//
// Call it with the last server of the delegation chain, before PrepareRun.
func (s *Store) DeferPostStartHooks(srv *server.GenericAPIServer, withTimeout ...string) error {
	if s == nil {
		return nil
	}
	b := &bootstrap{readiness: s.readiness, pending: map[string]bool{}}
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
	readiness *readiness

	mu      sync.Mutex
	pending map[string]bool // the names of unfinished hooks
}

// background returns a hook that starts hook and returns at once.
func (b *bootstrap) background(name string, hook server.PostStartHookFunc, wait bool) server.PostStartHookFunc {
	b.pending[name] = true
	return func(ctx server.PostStartHookContext) error {
		go func() {
			if wait && b.readiness.wait(ctx) != nil {
				return
			}
			// As upstream, a hook that fails ends the process. One that the
			// shutdown interrupts must not, or the store would stay open.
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
func APIServerHooks() []string {
	return []string{
		"rbac/bootstrap-roles",
		"scheduling/bootstrap-system-priority-classes",
		"start-service-ip-repair-controllers",
		"priority-and-fairness-config-producer",
	}
}
