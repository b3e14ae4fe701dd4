// Package versions tests package kube on each supported version of Kubernetes,
// from a module that requires that version, as a user's does.
package versions
