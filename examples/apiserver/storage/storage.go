// Package storage backs an unmodified k8s.io/apiserver server with a meta
// cluster. It wraps the server's RESTOptionsGetters, which determine how each
// resource's storage is created.
//
//	backend, err := storage.New(storage.Meta(meta), 5*time.Minute)
//	defer backend.Close()
//	config.RESTOptionsGetter = backend.RESTOptions(config.RESTOptionsGetter)
//
// It lets a program choose the etcd client of each getter. A server that keeps
// everything in one meta cluster needs only package [kube], which this one is
// built on.
package storage

import (
	"context"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/kubernetes"
	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/apimachinery/pkg/runtime/schema"
	"k8s.io/apiserver/pkg/registry/generic"
	"k8s.io/apiserver/pkg/registry/generic/registry"
	"k8s.io/apiserver/pkg/storage/etcd3/metrics"
	"k8s.io/apiserver/pkg/storage/storagebackend"

	"github.com/metaetcd/metaetcd"
	"github.com/metaetcd/metaetcd/kube"
)

// Dial returns a new client of the store, which the caller closes.
type Dial func() (*kubernetes.Client, error)

// Meta returns a Dial whose clients use the meta cluster.
func Meta(meta *metaetcd.Client) Dial {
	return func() (*kubernetes.Client, error) {
		cli := &kubernetes.Client{Client: meta.NewEtcdClient()}
		cli.Kubernetes = cli
		return cli, nil
	}
}

// Backend creates the storage for an API server's resources. It is safe for
// concurrent use.
type Backend struct {
	endpoint   string // leads k8s.io/apiserver to the Dial
	remove     func()
	compaction time.Duration
}

// New returns a backend that compacts at the given interval, or never if it
// is 0. kube-apiserver uses five minutes. Several processes may compact,
// because they coordinate their turns. In one process, backends whose clients
// have the same endpoints share a compactor.
func New(dial Dial, compaction time.Duration) (*Backend, error) {
	cli, err := dial() // report a bad configuration now
	if err != nil {
		return nil, err
	}
	_ = cli.Close()
	endpoint, remove, err := kube.Route(dial)
	if err != nil {
		return nil, err
	}
	return &Backend{endpoint: endpoint, remove: remove, compaction: compaction}, nil
}

// Close releases the backend. Call it after the server has stopped, which
// closes each resource's storage and stops compaction.
func (b *Backend) Close() error {
	b.remove()
	return nil
}

// RESTOptions returns a getter that stores resources in this backend, each with
// a watch cache. All other options, including encryption at rest, come from
// next.
func (b *Backend) RESTOptions(next generic.RESTOptionsGetter) generic.RESTOptionsGetter {
	return restOptions{next, b}
}

type restOptions struct {
	generic.RESTOptionsGetter
	backend *Backend
}

func (r restOptions) GetRESTOptions(resource schema.GroupResource, example runtime.Object) (generic.RESTOptions, error) {
	opts, err := r.RESTOptionsGetter.GetRESTOptions(resource, example)
	if err != nil {
		return opts, err
	}
	config := *opts.StorageConfig
	config.Transport = storagebackend.TransportConfig{ServerList: []string{r.backend.endpoint}}
	config.CompactionInterval = r.backend.compaction
	opts.StorageConfig, opts.Decorator = &config, registry.StorageWithCacher()
	return opts, nil
}

// Sizes makes the server report the size of each member's database, as
// apiserver_storage_size_bytes.
func Sizes(meta *metaetcd.Client) {
	metrics.SetStorageMonitorGetter(func() (monitors []metrics.Monitor, _ error) {
		for _, m := range meta.MemberClients() {
			monitors = append(monitors, monitor{m.Client})
		}
		return monitors, nil
	})
}

// monitor borrows its client.
type monitor struct{ cli *clientv3.Client }

func (m monitor) Monitor(ctx context.Context) (metrics.StorageMetrics, error) {
	status, err := m.cli.Status(ctx, m.cli.Endpoints()[0])
	if err != nil {
		return metrics.StorageMetrics{}, err
	}
	return metrics.StorageMetrics{Size: status.DbSize}, nil
}

func (monitor) Close() error { return nil }
