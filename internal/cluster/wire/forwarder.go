// Package wire is a forwarder for package kube of release 0.5.
//
// Deprecated: Use internal/etcd/wire.
package wire

import "github.com/metaetcd/metaetcd/internal/etcd/wire"

// Status is wire.Status.
var Status = wire.Status
