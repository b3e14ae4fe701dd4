package kube

import (
	"errors"
	"fmt"
	"strings"
	"sync"
	"sync/atomic"
	_ "unsafe" // for go:linkname

	"go.etcd.io/etcd/client/v3/kubernetes"
	"k8s.io/apiserver/pkg/storage/storagebackend"
	"k8s.io/apiserver/pkg/storage/storagebackend/factory"
	"k8s.io/apiserver/pkg/util/feature"

	"github.com/metaetcd/metaetcd"
)

//go:linkname newETCD3Client k8s.io/apiserver/pkg/storage/storagebackend/factory.newETCD3Client
var newETCD3Client func(storagebackend.TransportConfig) (*kubernetes.Client, error)

// Hook points to the function variable through which k8s.io/apiserver creates its
// etcd clients. The variable is not exported, so by default Hook reaches it through
// a linkname directive. A fork of Kubernetes that exports the variable sets Hook to
// its address before opening a [Store].
var Hook = &newETCD3Client

// ErrNoHook is returned if k8s.io/apiserver does not use the function that [Hook]
// points to. This package does not support such a version of k8s.io/apiserver.
var ErrNoHook = errors.New("metaetcd: k8s.io/apiserver does not create its etcd clients through kube.Hook; this version of Kubernetes is not supported")

// endpointPrefix begins the endpoints that stand for a route. No host has such
// a name, because the top-level domain is reserved.
const endpointPrefix = "metaetcd.invalid/"

var (
	lastEndpoint atomic.Int64

	routesMu sync.Mutex
	routes   = map[string]func() (*kubernetes.Client, error){} // by endpoint

	installMu sync.Mutex
)

// Route returns a placeholder endpoint to use as an API server's etcd address. Until
// remove is called, k8s.io/apiserver calls dial whenever it needs an etcd client for
// that endpoint. Clients for other endpoints are created as before. Most programs
// need only [Open] or [Options], which set up such a route themselves.
//
// The first call of Route replaces a global variable, so no API server may be
// running in the process at that time.
func Route(dial func() (*kubernetes.Client, error)) (endpoint string, remove func(), err error) {
	if err := install(); err != nil {
		return "", nil, err
	}
	disableGetFromCache(feature.DefaultMutableFeatureGate)
	endpoint = newEndpoint()
	return endpoint, addRoute(endpoint, dial), nil
}

func newEndpoint() string { return fmt.Sprint(endpointPrefix, lastEndpoint.Add(1)) }

func addRoute(endpoint string, dial func() (*kubernetes.Client, error)) (remove func()) {
	routesMu.Lock()
	defer routesMu.Unlock()
	routes[endpoint] = dial
	return func() {
		routesMu.Lock()
		defer routesMu.Unlock()
		delete(routes, endpoint)
	}
}

// install replaces the function that Hook points to, unless an earlier call
// did.
func install() error {
	installMu.Lock()
	defer installMu.Unlock()
	if installed() {
		return nil
	}
	upstream := *Hook
	*Hook = func(c storagebackend.TransportConfig) (*kubernetes.Client, error) {
		if len(c.ServerList) == 0 {
			return nil, errNoServers
		}
		if !strings.HasPrefix(c.ServerList[0], endpointPrefix) {
			return upstream(c)
		}
		routesMu.Lock()
		dial := routes[c.ServerList[0]]
		routesMu.Unlock()
		if dial == nil {
			return nil, metaetcd.ErrClosed
		}
		return dial()
	}
	if !installed() {
		*Hook = upstream
		return ErrNoHook
	}
	return nil
}

// errNoServers is the replacement's error for an empty list of servers.
var errNoServers = errors.New("no etcd servers are configured")

// installed reports whether k8s.io/apiserver calls the replacement. The linker
// accepts a go:linkname whose target does not exist, so only a call can tell.
// Without servers, upstream's function also fails at once, but with another
// error.
func installed() bool {
	_, err := factory.CreateProber(storagebackend.Config{})
	return errors.Is(err, errNoServers)
}
