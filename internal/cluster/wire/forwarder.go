// Package wire keeps an old import path working, so that release 0.5 of the module
// kube still compiles with this library.
//
// Deprecated: Use internal/etcd/wire.
package wire

import "github.com/metaetcd/metaetcd/internal/etcd/wire"

// Status is wire.Status.
var Status = wire.Status
