// Package fork holds kubernetes.patch, which adds --metaetcd-config to a fork
// of Kubernetes, and the test that applies and builds it as
// docs/kubernetes/fork.md shows it.
package fork
