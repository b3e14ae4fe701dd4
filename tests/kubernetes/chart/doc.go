// Package chart lints and renders deploy/helm/metaetcd with the real helm. The
// test that installs it is in the package controlplane.
package chart
