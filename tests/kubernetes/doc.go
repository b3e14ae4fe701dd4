// Package kubernetes runs Kubernetes' storage tests on a meta cluster. It calls
// the RunTest functions of k8s.io/apiserver/pkg/storage/testing as the packages
// etcd3 and cacher do, on a kubernetes.Client with the meta cluster installed.
// The same tests run on a plain etcd as a control.
//
// The upstream command also runs those two packages' own tests, including the
// private ones, on both sides.
package kubernetes
