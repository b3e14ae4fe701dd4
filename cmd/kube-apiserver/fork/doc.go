// Package fork holds kubernetes.patch, which adds --metaetcd-config to a fork
// of Kubernetes, and the test that applies and compiles it.
package fork
