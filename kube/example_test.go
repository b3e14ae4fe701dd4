package kube_test

import (
	"context"
	"errors"
	"fmt"
	"log"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"
	corev1 "k8s.io/api/core/v1"
	"k8s.io/apiserver/pkg/server"
	"k8s.io/apiserver/pkg/server/options"
	"k8s.io/apiserver/pkg/storage/storagebackend"
	"k8s.io/apiserver/pkg/util/compatibility"
	"k8s.io/client-go/kubernetes/scheme"
	"k8s.io/client-go/rest"

	"github.com/metaetcd/metaetcd/internal/testutil/tier"
	"github.com/metaetcd/metaetcd/kube"
	"github.com/metaetcd/metaetcd/metaetcdtest"
)

// This complete program builds a minimal API server on a meta cluster, asks it for
// the health of its storage, and prints "200 ok". An existing server needs to add
// only the four numbered steps. Before you run the program, start local etcd
// clusters from the same directory:
//
//	metaetcd dev --write-config metaetcd.yaml
func Example() {
	check := func(err error) {
		if err != nil {
			log.Panic(err)
		}
	}
	codec := scheme.Codecs.LegacyCodec(corev1.SchemeGroupVersion)
	etcd := options.NewEtcdOptions(storagebackend.NewDefaultConfig("/registry", codec))

	// 1. Point the EtcdOptions to the meta cluster. To take the path from the flag
	// --metaetcd-config, call meta.AddFlags before the flags are parsed.
	meta := kube.Options{ConfigFile: "metaetcd.yaml"}
	check(meta.Complete(etcd))
	check(errors.Join(etcd.Validate()...))

	// 2. Connect.
	store, err := meta.Open(context.Background())
	check(err)
	defer func() { check(store.Close()) }()

	// A real server gets these fields from its serving options.
	config := server.NewConfig(scheme.Codecs)
	config.ExternalAddress = "127.0.0.1:443"
	config.LoopbackClientConfig = &rest.Config{}
	config.EffectiveVersion = compatibility.DefaultBuildEffectiveVersion()
	check(etcd.ApplyTo(config))

	// 3. Adjust the health checks and metrics.
	store.ApplyTo(config)
	srv, err := config.Complete(nil).New("example", server.NewEmptyDelegate())
	check(err)

	// 4. Let the server start even while a member is down.
	check(store.DeferPostStartHooks(srv))

	// A real server now calls srv.PrepareRun().RunWithContext. This server has no
	// listener, so call its handler directly.
	response := httptest.NewRecorder()
	srv.Handler.ServeHTTP(response, httptest.NewRequest(http.MethodGet, "/healthz/metaetcd", nil))
	fmt.Println(response.Code, response.Body)
}

// Example needs running clusters, so this test runs it instead of an output comment.
func TestExampleRuns(t *testing.T) {
	tier.Set(t, tier.CI)
	cluster := metaetcdtest.New(t, 1, metaetcdtest.WithUnsafeNoFsync())
	t.Chdir(filepath.Dir(cluster.ConfigFile(t)))
	output, err := os.Create("output")
	require.NoError(t, err)

	stdout := os.Stdout
	os.Stdout = output
	Example()
	os.Stdout = stdout
	require.NoError(t, output.Close())

	printed, err := os.ReadFile("output")
	require.NoError(t, err)
	require.Equal(t, "200 ok\n", string(printed))
}
