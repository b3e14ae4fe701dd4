// Package envtest runs controller-runtime's envtest on `metaetcd dev`, as
// docs/library.md says. It needs kube-apiserver in PATH.
package envtest
