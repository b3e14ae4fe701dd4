package kube_test

import (
	"context"
	"crypto/tls"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	corev1 "k8s.io/api/core/v1"
	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/apimachinery/pkg/runtime/schema"
	"k8s.io/apiserver/pkg/registry/generic"
	"k8s.io/apiserver/pkg/registry/generic/registry"
	registryrest "k8s.io/apiserver/pkg/registry/rest"
	"k8s.io/apiserver/pkg/server"
	"k8s.io/apiserver/pkg/server/options"
	"k8s.io/apiserver/pkg/storage"
	"k8s.io/apiserver/pkg/storage/storagebackend"
	"k8s.io/apiserver/pkg/util/compatibility"
	"k8s.io/client-go/kubernetes/scheme"
	"k8s.io/client-go/rest"
	"k8s.io/client-go/util/cert"
	"k8s.io/klog/v2"

	"github.com/metaetcd/metaetcd/kube"
	"github.com/metaetcd/metaetcd/metaetcdtest"
)

const (
	waitTimeout = 30 * time.Second
	pause       = 20 * time.Millisecond
)

func newEtcdOptions() *options.EtcdOptions {
	codec := runtime.NewCodec(scheme.Codecs.LegacyCodec(corev1.SchemeGroupVersion), scheme.Codecs.UniversalDeserializer())
	etcd := options.NewEtcdOptions(storagebackend.NewDefaultConfig("/registry", codec))
	etcd.StorageConfig.ReadycheckTimeout = 400 * time.Millisecond
	return etcd
}

// writeConfig writes a configuration file that reaches the clusters only
// through TLS, with a client certificate.
func writeConfig(t *testing.T, cluster *metaetcdtest.Cluster) string {
	t.Helper()
	certPEM, keyPEM, err := cert.GenerateSelfSignedCertKey("127.0.0.1", nil, nil)
	require.NoError(t, err)
	pair, err := tls.X509KeyPair(certPEM, keyPEM)
	require.NoError(t, err)
	secure := &tls.Config{Certificates: []tls.Certificate{pair}, ClientAuth: tls.RequireAnyClientCert, NextProtos: []string{"h2"}}
	var text strings.Builder
	fmt.Fprintf(&text, "cacert: tls.crt\ncert: tls.crt\nkey: tls.key\ncoordinator: {endpoints: [%q]}\nmembers:\n", terminateTLS(t, secure, cluster.Coordinator))
	for _, m := range cluster.Members {
		fmt.Fprintf(&text, "- {name: %s, endpoints: [%q]}\n", m.Name(), terminateTLS(t, secure, m))
	}
	dir := t.TempDir()
	for name, content := range map[string][]byte{"tls.crt": certPEM, "tls.key": keyPEM, "metaetcd.yaml": []byte(text.String())} {
		require.NoError(t, os.WriteFile(filepath.Join(dir, name), content, 0o600))
	}
	return filepath.Join(dir, "metaetcd.yaml")
}

// terminateTLS returns the URL of a TLS proxy for a node.
func terminateTLS(t *testing.T, config *tls.Config, node *metaetcdtest.Node) string {
	t.Helper()
	listener, err := tls.Listen("tcp", "127.0.0.1:0", config)
	require.NoError(t, err)
	t.Cleanup(func() { _ = listener.Close() })
	forward := func(to, from net.Conn) {
		_, _ = io.Copy(to, from)
		_, _ = to.Close(), from.Close()
	}
	go func() {
		for {
			in, err := listener.Accept()
			if err != nil {
				return
			}
			out, err := net.Dial("tcp", node.Endpoint())
			if err != nil {
				_ = in.Close()
				continue
			}
			go forward(in, out)
			go forward(out, in)
		}
	}()
	return "https://" + listener.Addr().String()
}

// apiServer is a generic API server without a listener.
type apiServer struct {
	*server.GenericAPIServer
	config *server.Config
}

func newAPIServer(t *testing.T, store *kube.Store, etcd *options.EtcdOptions) apiServer {
	t.Helper()
	config := server.NewConfig(scheme.Codecs)
	config.ExternalAddress, config.LoopbackClientConfig = "127.0.0.1:443", &rest.Config{}
	config.EffectiveVersion = compatibility.DefaultBuildEffectiveVersion()
	require.Empty(t, etcd.Validate())
	require.NoError(t, etcd.ApplyTo(config))
	store.ApplyTo(config)
	srv, err := config.Complete(nil).New("test", server.NewEmptyDelegate())
	require.NoError(t, err)
	return apiServer{srv, config}
}

func (s apiServer) get(path string) (code int, body string) {
	w := httptest.NewRecorder()
	s.Handler.ServeHTTP(w, httptest.NewRequest(http.MethodGet, path, nil))
	return w.Code, w.Body.String()
}

// await waits until path responds with code and a body that contains text.
func (s apiServer) await(t *testing.T, path string, code int, text string) {
	t.Helper()
	require.EventuallyWithT(t, func(t *assert.CollectT) {
		got, body := s.get(path)
		assert.Equal(t, code, got, body)
		assert.Contains(t, body, text)
	}, waitTimeout, pause, path)
}

func (s apiServer) requireLive(t *testing.T) {
	t.Helper()
	for _, path := range []string{"/livez", "/healthz"} {
		code, body := s.get(path)
		require.Equal(t, http.StatusOK, code, body)
	}
}

// resource creates the cached storage of a resource below /registry/name/. Its
// objects are ConfigMaps.
func (s apiServer) resource(t *testing.T, name string) storage.Interface {
	t.Helper()
	opts, err := s.config.RESTOptionsGetter.GetRESTOptions(schema.GroupResource{Resource: name}, nil)
	require.NoError(t, err)
	return newStorage(t, opts.StorageConfig, opts.Decorator)
}

// newStorage has a registry call the decorator, whose parameters differ between
// versions of Kubernetes.
func newStorage(t *testing.T, config *storagebackend.ConfigForResource, decorator generic.StorageDecorator) storage.Interface {
	t.Helper()
	resource := config.GroupResource
	store := &registry.Store{
		NewFunc:                   func() runtime.Object { return &corev1.ConfigMap{} },
		NewListFunc:               func() runtime.Object { return &corev1.ConfigMapList{} },
		DefaultQualifiedResource:  resource,
		SingularQualifiedResource: resource,
		TableConvertor:            registryrest.NewDefaultTableConvertor(resource),
		CreateStrategy:            clusterScoped{},
		DeleteStrategy:            clusterScoped{},
	}
	opts := generic.RESTOptions{StorageConfig: config, Decorator: decorator, ResourcePrefix: resource.Resource}
	require.NoError(t, store.CompleteWithOptions(&generic.StoreOptions{RESTOptions: opts}))
	t.Cleanup(store.Destroy)
	return store.Storage.Storage
}

// clusterScoped is as much of a strategy as a registry needs to create its storage.
type clusterScoped struct {
	registryrest.RESTCreateStrategy
}

func (clusterScoped) NamespaceScoped() bool { return false }

func create(ctx context.Context, store storage.Interface, resource, name string, ttl uint64) error {
	return store.Create(ctx, "/"+resource+"/"+name, &corev1.ConfigMap{Name: name}, nil, ttl)
}

// logBuffer collects klog's output.
type logBuffer struct {
	mu   sync.Mutex
	text strings.Builder
}

func captureLog(t *testing.T) *logBuffer {
	t.Cleanup(klog.CaptureState().Restore)
	b := &logBuffer{}
	klog.LogToStderr(false)
	klog.SetOutput(b)
	return b
}

func (b *logBuffer) Write(p []byte) (int, error) {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.text.Write(p)
}

func (b *logBuffer) String() string {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.text.String()
}
