// Package fork holds kubernetes.patch, which adds --metaetcd-config to a fork
// of Kubernetes, and the test that applies and builds it.
// docs/kubernetes/fork.md says how to use it.
package fork
