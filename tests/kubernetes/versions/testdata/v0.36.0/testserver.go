package testserver

import (
	"testing"

	"go.etcd.io/etcd/client/v3/kubernetes"
	"go.etcd.io/etcd/server/v3/embed"
	storagetesting "k8s.io/apiserver/pkg/storage/testing"
)

// RunEtcd has the signature and the recorders of Kubernetes 1.36.
func RunEtcd(t testing.TB, cfg *embed.Config) *kubernetes.Client {
	cli := runMeta(t, cfg)
	cli.KV = storagetesting.NewKVRecorder(cli.KV)
	cli.Kubernetes = storagetesting.NewKubernetesRecorder(cli.Kubernetes)
	return cli
}
