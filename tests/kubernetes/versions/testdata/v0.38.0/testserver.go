package testserver

import (
	"testing"

	"go.etcd.io/etcd/client/v3/kubernetes"
	"go.etcd.io/etcd/server/v3/embed"
	storagetesting "k8s.io/apiserver/pkg/storage/testing"
)

// T is a test.
type T = testing.TB

// RunEtcd has the signature and the recorders of Kubernetes 1.38.
func RunEtcd(t T, adjustments ...func(*embed.Config)) *kubernetes.Client {
	cfg := NewTestConfig(t)
	for _, adjust := range adjustments {
		adjust(cfg)
	}
	cli := runMeta(t, cfg)
	recorder := storagetesting.NewKubernetesRecorder(cli.Kubernetes)
	cli.KV = storagetesting.NewKVRecorder(cli.KV, recorder)
	cli.Kubernetes = recorder
	return cli
}
