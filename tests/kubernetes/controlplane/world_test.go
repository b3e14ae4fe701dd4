package controlplane_test

import (
	"context"
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"k8s.io/client-go/kubernetes"

	"github.com/metaetcd/metaetcd/internal/testutil/port"
	"github.com/metaetcd/metaetcd/tests/kubernetes/controlplane"
)

// procedure names the blocks of the page that make up one way to run an API
// server.
type procedure struct {
	server, probes string
	serve          string // empty if the API server links the library
	members        int    // selects the shipped file to test with
}

var (
	linked = procedure{server: "linked", probes: "linked-probes", members: 5}
	stock  = procedure{server: "stock", probes: "stock-probes", serve: "serve", members: 3}
)

// serveURL is where the page has `metaetcd serve` listen, on each machine.
const serveURL = "https://127.0.0.1:23790"

// The load is light, because all processes share one machine.
const (
	writers    = 6
	namespaces = 8
	writePause = 200 * time.Millisecond
)

// world is a control plane on a site. A test adds a case to it like this:
//
//	w := startWorld(t, linked)
//	w.undisturbed(t, func() { w.run(t, "compact", "metaetcd compact ...") })
//	w.agree(t)
type world struct {
	*site
	procedure
	plane       *controlplane.Plane
	serves      []*controlplane.Process // one beside each stock API server
	serveURLs   []string
	controllers *controlplane.Controllers
	informers   []*informers // one set for each API server
	load        *controlplane.Load
	stopLoad    func()
	stopKubelet func()
}

// startWorld returns three API servers, with their controllers and under load.
func startWorld(t *testing.T, p procedure) *world {
	t.Helper()
	w := newWorld(t, p, 3)
	step(t, "start the API servers", w.startServers)
	step(t, "start their clients", w.startClients)
	return w
}

// newWorld starts only the etcd clusters.
func newWorld(t *testing.T, p procedure, servers int) *world {
	t.Helper()
	requireBuilt(t, binaries.Metaetcd)
	apiserver, err := binaries.Linked, error(nil)
	if p.serve != "" {
		apiserver, err = binaries.Stock("kube-apiserver")
		require.NoError(t, err)
	}
	requireBuilt(t, apiserver)
	w := &world{site: newSite(t, apiserver, p.members), procedure: p, serves: make([]*controlplane.Process, servers)}
	w.plane, err = controlplane.New(t.TempDir(), w.logs, servers)
	require.NoError(t, err)
	t.Cleanup(w.plane.Kill)
	for range servers {
		address, err := port.FreeAddress()
		require.NoError(t, err)
		w.serveURLs = append(w.serveURLs, "https://"+address)
	}
	return w
}

// shortened makes events expire and revisions be compacted within a test.
var shortened = []string{"--event-ttl=15s", "--etcd-compaction-interval=10s"}

// serverCommand returns the page's command for API server i.
func (w *world) serverCommand(t *testing.T, i int) []string {
	t.Helper()
	return slices.Concat(w.command(t, w.page[w.server], map[string]string{serveURL: w.serveURLs[i]}), shortened)
}

func (w *world) startServe(t *testing.T, i int) {
	t.Helper()
	w.serves[i] = w.start(t, fmt.Sprintf("serve-%d", i), w.command(t, w.page[w.serve], map[string]string{serveURL: w.serveURLs[i]}))
}

func (w *world) startServers(t *testing.T) {
	t.Helper()
	if w.serve != "" {
		for i := range w.serves {
			w.startServe(t, i)
		}
		for _, p := range w.serves {
			awaitOutput(t, p, `"serving"`)
		}
	}
	require.NoError(t, w.plane.Start(t.Context(), func(i int) []string { return w.serverCommand(t, i) }))
}

// stopServer shuts an API server down, and expects it to exit with code 0.
func (w *world) stopServer(t *testing.T, i int) {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), hangTimeout)
	defer cancel()
	require.NoError(t, w.plane.Servers[i].Stop(ctx))
}

// startClients starts the controllers, a kubelet, the informers and the load.
func (w *world) startClients(t *testing.T) {
	t.Helper()
	var err error
	w.controllers, err = w.plane.StartControllers(t.Context(), &binaries)
	require.NoError(t, err)
	t.Cleanup(w.controllers.Stop)
	require.NoError(t, controlplane.CreateNamespace(t.Context(), w.client(), appNamespace))
	w.defineWidgets(t)
	for _, s := range w.plane.Servers {
		w.informers = append(w.informers, startInformers(t, s))
	}
	w.stopKubelet = startKubelet(t, w.client(), 1)
	t.Cleanup(w.stopKubelet)
	w.load, err = w.plane.NewLoad(t.Context(), writers, namespaces)
	require.NoError(t, err)
	w.stopLoad = w.load.Start(t.Context(), controlplane.Mixed, writers, writePause)
	t.Cleanup(w.stopLoad)
}

// client reaches any running API server.
func (w *world) client() kubernetes.Interface { return w.controllers.Client }

// progress waits until the load has written some more objects of every kind.
func (w *world) progress(t *testing.T) {
	t.Helper()
	before := w.load.Stats()
	eventually(t, "the load makes progress", func() error {
		now := w.load.Stats()
		for _, k := range controlplane.Kinds {
			if now.Latency[k].Count() < before.Latency[k].Count()+writers {
				return fmt.Errorf("too few writes of %s; %d requests have failed", k, now.Failed)
			}
		}
		return nil
	})
}

// undisturbed runs a change under load. No request of the load may fail, no
// watch cache may be filled again, and no controller may lose its leadership.
func (w *world) undisturbed(t *testing.T, change func()) {
	t.Helper()
	fills, err := w.plane.CacheFills(t.Context())
	require.NoError(t, err)
	restarts := w.controllers.Restarts()
	w.load.Reset()

	change()
	w.progress(t)

	stats := w.load.Stats()
	require.NoError(t, stats.FirstError, "%d requests failed", stats.Failed)
	after, err := w.plane.CacheFills(t.Context())
	require.NoError(t, err)
	require.Equal(t, fills, after, "fills of watch caches")
	require.Equal(t, restarts, w.controllers.Restarts(), "restarts of controllers")
}
